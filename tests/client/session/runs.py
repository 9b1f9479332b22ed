"""Runs of puts and gets, taken apart for stories that are not about them."""

from kvproto.session_pb2 import ClientBatch, ServerBatch

from kvstore.sim.workloads.actions import expand_entries

__all__ = ["add_puts", "apart"]


def apart(batch: ClientBatch) -> ClientBatch:
    """The same batch with an entry for each write, and each get among the reads."""
    singles = ClientBatch()
    singles.CopyFrom(batch)
    del singles.entries[:]
    singles.entries.extend(expand_entries(batch.entries))
    singles.ClearField("gets")
    for number, key in zip(batch.gets.numbers, batch.gets.keys, strict=True):
        singles.reads.add(number=number).range.key = key
    return singles


def add_puts(answers: ServerBatch, sequence: int, revision: int, count: int = 1) -> ServerBatch:
    """So many puts, from this sequence on, were answered with the revisions from this one on."""
    answers.put_sequences.append(sequence)
    answers.put_revisions.append(revision)
    answers.put_counts.append(count)
    return answers
