"""The benchmarks' measures of memory, on this process and on files of known sizes."""

import mmap
import os
import sys
import tempfile
import unittest
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/benchmarks"))

from server_memory import MIB, anonymous_mib, cache_mib, resident_bytes


class Memory(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.file = self.folder / "group/data"
        self.file.parent.mkdir()
        self.file.write_bytes(b"x" * 16 * MIB)

    def test_a_file_is_cache_whether_mapped_or_not(self) -> None:
        self.assertEqual(cache_mib(self.folder), 16)
        before = anonymous_mib(os.getpid())
        with self.file.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as pages:
            self.assertEqual(pages.find(b"y"), -1)  # reads each page
            self.assertEqual(cache_mib(self.folder), 16)
            self.assertAlmostEqual(anonymous_mib(os.getpid()), before, delta=4)

    def test_private_pages_are_anonymous(self) -> None:
        before = anonymous_mib(os.getpid())
        with mmap.mmap(-1, 16 * MIB, flags=mmap.MAP_PRIVATE) as pages:
            pages[:: mmap.PAGESIZE] = b"x" * (len(pages) // mmap.PAGESIZE)
            self.assertAlmostEqual(anonymous_mib(os.getpid()), before + 16, delta=4)

    def test_holes_hard_links_and_deleted_files_add_no_cache(self) -> None:
        with (self.folder / "hole").open("wb") as file:
            file.truncate(64 * MIB)
        (self.folder / "link").hardlink_to(self.file)
        self.assertEqual(cache_mib(self.folder), 16)
        self.assertEqual(resident_bytes([self.folder / "deleted", self.file]), 16 * MIB)

    def test_a_data_directory_may_be_a_link_to_a_volume(self) -> None:
        (self.folder / "node").symlink_to(self.file.parent)
        self.assertEqual(cache_mib(self.folder / "node"), 16)
