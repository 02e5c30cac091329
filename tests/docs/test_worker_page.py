"""Check that worker.md shows the example's code, and that the path to production stays short."""

from ..tools.pages import ROOT, blocks, page_path


def test_page_shows_the_example_files() -> None:
    files = [
        ROOT / "examples/accounts" / name for name in ("postgres/job.py", "redis/job.py", "files/job.py", "worker.py")
    ]
    shown = [block.code for block in blocks(page_path("worker.md")) if block.language == "python"]
    assert shown == [f"# {file.name}\n{file.read_text()}" for file in files]


def test_path_to_production_has_at_most_2700_words() -> None:
    def words(name: str) -> int:
        return len(page_path(f"{name}.md").read_text(encoding="utf-8").split())

    assert words("setup-zookeeper") + max(words("setup-postgres"), words("setup-redis")) + words("worker") <= 2700


def test_worker_has_at_most_35_lines() -> None:
    *_, worker = (block.code for block in blocks(page_path("worker.md")) if block.language == "python")
    assert len([line for line in worker.splitlines() if line]) <= 35
