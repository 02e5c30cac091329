"""The service page shows the files that tests/drills/test_service.py runs."""

from ..tools.pages import ROOT, blocks, page_path


def test_page_shows_every_file_of_the_example_unchanged() -> None:
    shown = {block.code for block in blocks(page_path("service.md")) if block.language == "python"}

    assert shown == {f"# {file.name}\n{file.read_text()}" for file in ROOT.glob("examples/orders/*.py")}
