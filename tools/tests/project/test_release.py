"""tools/dev/release.py builds the same files twice, and refuses what does not fit together."""

import re
import shutil
import subprocess
import sys
import tarfile

import pytest

import release
import zs3
from releases import RELEASES
from support.releases import git
from support.servers import HERE

CHANGELOG = (HERE / "CHANGELOG.md").read_text("utf-8")
NEWEST = next(iter(RELEASES))
IMAGE = "registry.example.com/ann/zs3"
AUTHOR = ("-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false")


def test_the_version_the_changelog_and_the_earlier_releases_agree():
    """Otherwise, `pip install --upgrade` could keep the old modules."""
    release.check_changelog(zs3.VERSION, CHANGELOG)


def test_the_chart_has_this_version_and_no_other():
    chart = (HERE / "tools/chart/Chart.yaml").read_text("utf-8")
    release.check_chart(zs3.VERSION, chart)
    with pytest.raises(release.Refused, match="appVersion"):
        release.check_chart(zs3.VERSION, re.sub("appVersion: .*", f"appVersion: {NEWEST}", chart))


def test_the_next_version_is_written_into_each_file_that_has_it(tmp_path):
    for name, pattern in release.VERSION_PLACES.items():
        assert {*re.findall(pattern, (HERE / name).read_text("utf-8"))} == {zs3.VERSION}, name
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(HERE / name, tmp_path / name)
    release.begin("99.0.0", tmp_path)
    assert release.version_in((tmp_path / "zs3.py").read_text("utf-8")) == "99.0.0"
    assert (tmp_path / "tools/zs3-version").read_text() == "99.0.0\n"
    release.check_chart("99.0.0", (tmp_path / "tools/chart/Chart.yaml").read_text("utf-8"))


@pytest.mark.parametrize(
    ("version", "changelog", "reason"),
    [
        (NEWEST, CHANGELOG, "does not begin with it"),
        ("99.0.0", f"## [99.0.0] - 2099-01-01\n{CHANGELOG}", f"disagree about {zs3.VERSION}"),
        (NEWEST, CHANGELOG.replace(f"## [{zs3.VERSION}]", f"## [{NEWEST}]"), "must be higher"),
    ],
    ids=["version not raised", "release not listed", "version repeated"],
)
def test_a_disagreement_is_refused(version, changelog, reason):
    with pytest.raises(release.Refused, match=reason):
        release.check_changelog(version, changelog)


@pytest.fixture
def clone(tmp_path):
    """A clone whose last commit has the files of this work tree, with a dated changelog."""
    git("show", "--no-patch", RELEASES["1.0.0"])  # skips the test without the history
    clone = tmp_path / "clone"
    subprocess.run(["git", "clone", "--quiet", "--shared", HERE, clone], check=True)
    for name in git("ls-files", "--cached", "--others", "--exclude-standard").decode().splitlines():
        if (HERE / name).exists():
            (clone / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(HERE / name, clone / name)
    dated = CHANGELOG.replace("] - unreleased", "] - 2099-01-01")
    (clone / "CHANGELOG.md").write_text(dated, "utf-8")
    for command in ["add", "--all"], [*AUTHOR, "commit", "--quiet", "--allow-empty", "-m", "Test"]:
        subprocess.run(["git", *command], cwd=clone, check=True)
    return clone


def run_release(clone, *options, umask=0o022):
    command = [sys.executable, clone / "tools/dev/release.py", *options]
    return subprocess.run(command, capture_output=True, text=True, umask=umask, check=False)


@pytest.mark.heavy
def test_two_builds_have_the_same_checksums_and_each_server_works(clone, tmp_path):
    for name, umask in ("first", 0o022), ("second", 0o077):
        options = f"--output={tmp_path / name}", f"--tag=v{zs3.VERSION}", f"--image={IMAGE}"
        done = run_release(clone, *options, umask=umask)
        assert done.returncode == 0, done.stderr
        assert done.stdout.count("stores and returns an object") == 5
    sums = (tmp_path / "first/SHA256SUMS").read_text()
    assert sums == (tmp_path / "second/SHA256SUMS").read_text()
    assert {line.split()[1] for line in sums.splitlines()} == {
        "zs3.py", "zs3.pyz", f"zs3-{zs3.VERSION}.tar.gz",
        f"zs3-{zs3.VERSION}-py3-none-any.whl", f"zs3-{zs3.VERSION}.tgz",
        "zs3.service", "zs3-backup.service", "zs3-backup.timer",
    }  # fmt: skip
    subprocess.run(["sha256sum", "--quiet", "-c", "SHA256SUMS"], cwd=tmp_path / "first", check=True)
    with tarfile.open(tmp_path / f"first/zs3-{zs3.VERSION}.tgz") as chart:
        assert f'repository: "{IMAGE}"' in chart.extractfile("zs3/values.yaml").read().decode()


@pytest.mark.heavy
def test_a_wrong_tag_a_missing_date_or_an_uncommitted_change_builds_nothing(clone):
    assert "does not fit the version" in run_release(clone, "--tag=v0.1").stderr
    assert "without a tag" in run_release(clone, f"--image={IMAGE}:1").stderr
    (clone / "README.md").write_text("changed")
    assert "Commit them first" in run_release(clone).stderr
    (clone / "tools/zs3-version").write_text(NEWEST)
    assert "tools/zs3-version needs" in run_release(clone).stderr
    (clone / "tools/zs3-version").write_text(zs3.VERSION)
    undated = re.sub(r"\] - .*", "] - unreleased", CHANGELOG, count=1)
    (clone / "CHANGELOG.md").write_text(undated, "utf-8")
    done = run_release(clone)
    assert done.returncode == 1 and "has no date" in done.stderr
    assert not (clone / "dist").exists()
