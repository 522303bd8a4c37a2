"""The copy of the checkout in which .ci/run builds."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

MACHINE = Path(__file__).resolve().parents[1] / "machine.sh"
LONG_AGO = (1000, 1000)


class Mirror(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.copy = self.folder / "source"

    def mirror(self, script):
        checkout = tempfile.mkdtemp(dir=self.folder)
        subprocess.run(["sh", "-ec", f"git init -q; {script}"], cwd=checkout, check=True)
        command = 'source "$0"; mirror_checkout "$1"'
        subprocess.run(["bash", "-euo", "pipefail", "-c", command, MACHINE, self.copy], cwd=checkout, check=True)

    def test_only_a_new_content_gives_a_new_time(self):
        self.mirror("echo 1 >same; echo 1 >changed")
        for name in "same", "changed":
            os.utime(self.copy / name, LONG_AGO)
        self.mirror(f"echo 1 >same; echo 2 >changed; touch -d @{LONG_AGO[1]} changed")
        self.assertEqual((self.copy / "same").stat().st_mtime, LONG_AGO[1])
        self.assertEqual((self.copy / "changed").read_text(), "2\n")
        self.assertGreater((self.copy / "changed").stat().st_mtime, LONG_AGO[1])

    def test_nothing_stays_from_an_earlier_checkout(self):
        self.mirror("mkdir -p folder/inner; touch folder/inner/file removed ignored script; chmod +x script")
        self.mirror("echo ignored >.gitignore; touch folder ignored script")
        self.assertEqual(sorted(os.listdir(self.copy)), [".git", ".gitignore", "folder", "script"])
        self.assertTrue((self.copy / "folder").is_file())
        self.assertFalse(os.access(self.copy / "script", os.X_OK))

    def test_a_tracked_file_is_copied_although_a_pattern_ignores_it(self):
        self.mirror("echo '*.db' >.gitignore; touch tracked.db other.db '*.db'; git add -f tracked.db")
        self.assertEqual([file.name for file in self.copy.glob("*.db")], ["tracked.db"])
