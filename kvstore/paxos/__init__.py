"""Multi-Paxos without I/O: agree on a log of opaque values. The entry point is `core.Paxos`.

Each log position, a `Slot`, is one instance of Paxos. A value is *chosen* once a quorum has accepted it in one
`Ballot`. It is *decided* on a node once that node knows the chosen values of its slot and of all earlier slots.

Read `messages`, `acceptor` and `phase_one` for the rules, then `proposer` and `follower` for the protocol.

Lamport, "Paxos Made Simple" (2001):

    §2.2  phase 1a (Prepare)      Follower._campaign, Proposer.send_prepares
    §2.2  phase 1b (Promise)      Follower.on_prepare, Acceptor.prepare
    §2.2  value selection (P2c)   PhaseOne
    §2.2  phase 2a (Accept)       Proposer.propose
    §2.2  phase 2b (Accepted)     Follower.on_accept, Acceptor.accept
    §2.3  learning                Proposer.decide_chosen (leader), Learner.decide_below (followers)
    §2.4  distinguished proposer  Election
    §2.5  stable storage          DurabilityBarrier
    §3    no-ops for gaps         LeaderState.next_recovered_value
    §3    reconfiguration (α)     ConfigurationSchedule

Chandra, Griesemer and Redstone, "Paxos Made Live" (2007):

    §5.1  disk corruption         membership.Join (the node returns as a new acceptor)
    §5.2  master leases           ReadLeaseGrants

Ongaro, "Consensus: Bridging Theory and Practice" (2014), cited as the Raft thesis:

    §3.10 leadership transfer     Proposer.transfer_leadership
    §6.4  read index              LeaderState.take_confirmed_reads
    §9.6  pre-vote                Follower.start_pre_vote

Sets of nodes are `dict[AcceptorId, None]`, whose iteration order is defined, so that a simulation replays exactly.
"""
