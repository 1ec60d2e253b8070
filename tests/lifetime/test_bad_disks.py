"""The damage that a lifetime run injects must be real, because the run demands that it is detected."""

import os
from contextlib import closing

import pytest

from tests.lifetime.procedures.bad_disks import WRITE_BYTES, cut_size
from trimaran.storage.log.files import Folder
from trimaran.storage.log.log import DiskLog

pytestmark = pytest.mark.slow

SEGMENT_BYTES = 8 * WRITE_BYTES


@pytest.mark.parametrize("kept_bytes", [0, WRITE_BYTES // 2])
@pytest.mark.parametrize("writes", [2, 7], ids=["same_segment", "new_segment"])
def test_cut_of_a_log_removes_its_last_write(tmp_path, writes, kept_bytes):
    with closing(DiskLog(Folder(tmp_path), segment_bytes=SEGMENT_BYTES)) as log:
        for index in range(1, writes + 1):
            before = {path: path.read_bytes() for path in tmp_path.glob("*.log")}
            log.append(index, 1, b"x" * WRITE_BYTES)
            log.write(0)
            log.sync()
    newest = max(tmp_path.glob("*.log"))
    assert (newest in before) == (writes == 2)
    os.truncate(newest, cut_size(before.get(newest), newest.read_bytes(), kept_bytes))
    with closing(DiskLog(Folder(tmp_path), segment_bytes=SEGMENT_BYTES)) as log:
        assert (log.last_index, log.has_lost_data) == (writes - 1, True)
