"""The rules for the cluster configuration that Paxos replicates: membership changes and cluster versions."""
