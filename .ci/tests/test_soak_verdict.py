"""The soak's verdict on made-up samples."""

import sys
import unittest
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/benchmarks"))

from soak_verdict import Figure, follows_kill, p99


def passes(figure: Figure, values: list[int]) -> bool:
    figure.samples = list(enumerate(values, 1000))
    return figure.judge(1000, 300)[0]


class Verdict(unittest.TestCase):
    def test_the_last_third_may_grow_by_a_tenth_or_up_to_its_bound(self) -> None:
        for thirds, bound, want in [
            ((1, 100, 110), 0, True),
            ((500, 100, 111), 0, False),
            ((100, 100, 50), 0, True),
            ((100, 100, 200), 200, True),
            ((100, 100, 201), 200, False),
        ]:
            values = [value for value in thirds for _ in range(100)]
            self.assertEqual(passes(Figure("it", bound=bound), values), want, (thirds, bound))

    def test_a_third_without_samples_fails(self) -> None:
        for count in 0, 200, 202:
            self.assertFalse(passes(Figure("it", bound=9), [1] * count), count)

    def test_the_p99_ignores_only_one_call_in_a_hundred(self) -> None:
        self.assertTrue(passes(Figure("it", p99), [1] * 299 + [900]))
        self.assertFalse(passes(Figure("it", p99), [1] * 298 + [2, 2]))

    def test_a_kill_explains_only_the_errors_just_after_it(self) -> None:
        self.assertEqual([at for at in (99, 100, 115, 116) if follows_kill(at, [100.5])], [100, 115])
