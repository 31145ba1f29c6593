"""Have promtool evaluate the shipped alert rules."""

import json
import shutil
import subprocess
from collections import Counter

import pytest

from support.servers import HERE

RULES = HERE / "tools/extensions/alerts.yml"

needs_promtool = pytest.mark.skipif(
    not shutil.which("promtool"), reason="promtool is not installed"
)


def rule_test(series, alerts_by_minute, ignored=""):
    """Return a test in which exactly these alerts fire."""
    firing = f'ALERTS{{alertstate="firing",alertname!="{ignored}"}}'
    checks = [
        {
            "expr": f"count by (alertname) ({firing})",
            "eval_time": f"{minute}m",
            "exp_samples": [
                {"labels": f'{{alertname="{name}"}}', "value": count}
                for name, count in Counter(alerts).items()
            ],
        }
        for minute, alerts in alerts_by_minute.items()
    ]
    given = [{"series": name, "values": values} for name, values in series.items()]
    return {"input_series": given, "promql_expr_test": checks}


def check_rules(tests, directory, step="1m"):
    """Fail unless the rules are valid, and pass these tests. A series has a value for each step."""
    suite = directory / "alerts_test.yml"
    tests = [{"interval": step, **test} for test in tests]
    content = {"rule_files": [str(RULES)], "evaluation_interval": step, "tests": tests}
    suite.write_text(json.dumps(content))  # JSON is YAML
    for arguments in (["check", "rules", RULES], ["test", "rules", suite]):
        done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
