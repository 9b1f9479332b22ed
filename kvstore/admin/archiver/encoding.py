"""Turns segments and bases into the files of an archive, which are encrypted if there are recipients."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path

from kvproto.etcd.rpc_pb2 import ResponseHeader
from kvproto.log_pb2 import LogReadResponse

from kvstore.admin.archive_files import File, Label, add_label, identify_recipients, runs_of
from kvstore.admin.encryption import Recipients, encrypt, encrypt_bytes
from kvstore.admin.object_store import temporary_file
from kvstore.state.slots.timeline import Run, last_run_below


class Encoder:
    """Gives each file its final name and contents.

    Attributes:
        recipients_id: The `File.recipients_id` of the resulting files.
    """

    def __init__(self, recipients: Recipients) -> None:
        self._recipients = recipients
        self.recipients_id = identify_recipients(recipients)

    def encode_segment(self, file: File, segment: LogReadResponse) -> tuple[File, bytes]:
        """Return the file and the bytes to store for `segment`.

        As a side effect, shorten the timeline in `segment` to a single entry (a *run*).
        """
        # The timeline consists of *runs*, which are series of consecutive slots with the same proposer. Each run's
        # digest also covers all earlier runs, so the last run is enough to identify the history.
        run = last_run_below(runs_of(segment), file.end)
        segment.ClearField("runs")
        if run is not None:
            segment.runs.add(first_slot=run.first_slot, digest=run.digest)
        content = segment.SerializeToString()
        if not self._recipients:
            return file, content + file.digest(content)
        content = encrypt_bytes(content, self._recipients)
        return add_label(file, self._label(segment.header, run), BytesIO(content)), content

    @contextmanager
    def encoded_base(
        self, file: File, backup: Path, header: ResponseHeader, runs: Sequence[Run]
    ) -> Iterator[tuple[File, Path]]:
        """Yield the file and the path of the contents to store for `backup`, whose timeline is `runs`."""
        if not self._recipients:
            yield file, backup
            return
        with temporary_file() as path:
            with backup.open("rb") as source, path.open("w+b") as target:
                encrypt(source, target, self._recipients)
                target.seek(0)
                file = add_label(file, self._label(header, last_run_below(runs, file.end)), target)
            yield file, path

    def _label(self, header: ResponseHeader, run: Run | None) -> Label:
        return Label(header.cluster_id, header.raft_term, run, self.recipients_id)
