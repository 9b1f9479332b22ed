"""Runs of puts and gets, taken apart for stories that are not about them."""

from kvproto.session_pb2 import ClientBatch, ServerBatch

from kvstore.sim.workloads.actions import expand_entries


def expand_batch(batch: ClientBatch) -> ClientBatch:
    """Return a copy of `batch` with its columnar puts and gets expanded to one entry per call."""
    expanded = ClientBatch()
    expanded.CopyFrom(batch)
    del expanded.entries[:]
    expanded.entries.extend(expand_entries(batch.entries))
    expanded.ClearField("gets")
    for number, key in zip(batch.gets.numbers, batch.gets.keys, strict=True):
        expanded.reads.add(number=number).range.key = key
    return expanded


def add_puts(responses: ServerBatch, sequence: int, revision: int, count: int = 1) -> ServerBatch:
    """Add results for `count` consecutive puts, starting at `sequence` and `revision`."""
    responses.put_sequences.append(sequence)
    responses.put_revisions.append(revision)
    responses.put_counts.append(count)
    return responses
