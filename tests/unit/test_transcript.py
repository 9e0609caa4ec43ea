"""The comparison of a page's output with that of a run."""

import pytest

from tests.support.transcript import insert_outputs, read_steps

PAGE = """## Task

1. Run:

    <!-- test: varies n[13] -->
    ```sh
    copy
    ```

    ```text
    ...
    n1 took 1.5 s for 2 MB
      rows: 100
    ...
    done
    ```
"""
OUTPUT = "begin\nn3 took 300 ms for 9 kB\n  rows: 100\nmore\ndone\n"
(STEP,) = read_steps(PAGE)


def test_rewrite_replaces_the_values_and_keeps_the_omissions() -> None:
    assert (STEP.section, STEP.script) == ("Task", "copy\n")
    assert insert_outputs(PAGE, {STEP: OUTPUT}) == PAGE.replace("n1 took 1.5 s for 2 MB", "n3 took 300 ms for 9 kB")


@pytest.mark.parametrize(
    ("old", "new"),
    [("n3", "n2"), ("100", "1000"), ("took", "needed"), ("9 kB", "9 s"), ("kB\n", "kB\nx\n"), ("done", "done\nERROR")],
)
def test_other_difference_is_found_and_rewritten_in_full(old: str, new: str) -> None:
    output = OUTPUT.replace(old, new)
    assert STEP.excerpt(output) is None
    assert read_steps(insert_outputs(PAGE, {STEP: output}))[0].shown == output
