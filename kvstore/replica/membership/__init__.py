"""Who is a member: the rules for the configuration that Paxos replicates, and how a change of it is carried out."""
