"""The alert rules hold for several releases, for pods that come and go, and if scrapes fail."""

import subprocess

import pytest
import yaml

from support.docs import code_blocks
from support.servers import HERE
from tools.tests.extensions.alert_rules import RULES, check_rules, needs_promtool, rule_test

pytestmark = [needs_promtool, pytest.mark.slow]

POD = {"job": "zs3", "namespace": "shop", "service": "s3", "pod": "s3-0", "instance": "a:9000"}
NEW_POD = POD | {"instance": "b:9000"}
SECOND_POD = NEW_POD | {"pod": "s3-1"}
OTHER_RELEASES = [NEW_POD | {"namespace": "test"}, NEW_POD | {"service": "drill", "pod": "drill-0"}]
PLAIN_SERVER = {"job": "zs3", "instance": "a:9000"}

CLUSTER_PROBLEM = 'zs3_problems{section="cluster"}'
# An alert, its delay in minutes, and the values that raise it.
PROBLEMS = [
    ("Zs3NeedsAttention", 15, {'zs3_problems{section="server"}': 1}),
    ("Zs3EvictionFailing", 5, {'zs3_problems{section="eviction"}': 1}),
    ("Zs3CertificateExpiring", 5, {'zs3_problems{section="certificate"}': 1}),
    ("Zs3ClusterNeedsAttention", 60, {CLUSTER_PROBLEM: 1}),
    ("Zs3ClusterNeedsAttention", 60, {CLUSTER_PROBLEM: 0, 'zs3_problems{section="usage"}': 1}),
    (
        "Zs3DiskNearlyFull",
        10,
        {
            'zs3_problems{section="server"}': 1,
            "minio_node_drive_free_bytes": 0,
            "minio_node_drive_total_bytes": 100,
        },
    ),
]
LOSSES = {
    'zs3_events_lost{target_id="hook"}': "Zs3EventsLost",
    "zs3_mirror_evicted_unsent_total": "Zs3MirrorEvictedUnsent",
}


def scraped(target, values):
    """Give each series the labels of a target, and the label `server`, which `up` lacks."""
    series = {}
    for selector, steps in values.items():
        name, _, own = selector.rstrip("}").partition("{")
        labels = target if name == "up" else target | {"server": target["instance"]}
        pairs = "".join(f'{label}="{value}",' for label, value in labels.items())
        series[f"{name}{{{pairs}{own}}}"] = steps
    return series


def with_failures(values):
    """Return over an hour of scrapes, of which every fourth fails."""
    series = {name: " ".join([f"{value}x2 stale"] * 16) for name, value in values.items()}
    return series | {"up": " ".join(["1x2 0"] * 16)}


def test_a_server_with_the_same_instance_in_another_namespace_silences_nothing(tmp_path):
    series = scraped(POD, {'zs3_problems{section="server"}': "1x20"})
    series |= scraped(POD | {"namespace": "test"}, {"minio_cluster_health_status": "0x20"})
    check_rules([rule_test(series, {20: ["Zs3NeedsAttention", "Zs3NotReady"]})], tmp_path)


@pytest.mark.heavy_after_first
@pytest.mark.parametrize(
    ("fault", "alert"),
    [
        ({"minio_cluster_health_status": "0x60"}, "Zs3NotReady"),
        ({"minio_cluster_nodes_offline_total": "1x60"}, "Zs3NodeOffline"),
    ],
)
def test_an_alert_stands_only_for_the_problems_of_its_own_release(fault, alert, tmp_path):
    cluster = scraped(POD, {CLUSTER_PROBLEM: "1x60"})
    tests = [rule_test(cluster | scraped(SECOND_POD, fault), {60: [alert]})]
    for other in OTHER_RELEASES:
        both = [alert, "Zs3ClusterNeedsAttention"]
        tests.append(rule_test(cluster | scraped(other, fault), {60: both}))
    check_rules(tests, tmp_path)


def test_a_cluster_alert_fires_once_for_each_release(tmp_path):
    tests = []
    for metric, alert in {
        "minio_cluster_nodes_offline_total": "Zs3NodeOffline",
        "zs3_cluster_under_replicated_blocks": "Zs3BlocksUnderReplicated",
        "zs3_cluster_unavailable_blocks": "Zs3BlocksUnavailable",
        "zs3_cluster_lost_blocks": "Zs3BlocksLost",
        CLUSTER_PROBLEM: "Zs3ClusterNeedsAttention",
    }.items():
        series = {}
        for target in POD, SECOND_POD, *OTHER_RELEASES:
            series |= scraped(target, {metric: "1 1"})
        tests.append(rule_test(series, {60: [alert] * 3}))
    check_rules(tests, tmp_path, step="1h")


@pytest.mark.parametrize("metric", LOSSES)
def test_a_new_pod_reports_only_new_losses(metric, tmp_path):
    def on_the_third_day(history, target, count, alerts):
        return rule_test(history | scraped(target, {metric: f"_x4 {count}"}), {48 * 60: alerts})

    alert = [LOSSES[metric]]
    (other_metric,) = LOSSES.keys() - {metric}
    old_loss = scraped(POD, {metric: "3 3 3 3"})
    unreachable_yesterday = scraped(POD, {metric: "3 3"})
    recent_loss = scraped(POD, {metric: "0 0 0 3"})
    new_volume = scraped(POD | {"instance": "c:9000"}, {metric: "5"})
    new_volume |= scraped(POD, {metric: "_ 3 3 3"})
    plain_loss = scraped(PLAIN_SERVER, {metric: "3x4"})
    tests = [
        on_the_third_day(old_loss, NEW_POD, 3, []),
        on_the_third_day(old_loss, NEW_POD, 4, alert),
        on_the_third_day(unreachable_yesterday, NEW_POD, 3, []),
        on_the_third_day(recent_loss, NEW_POD, 3, alert),
        on_the_third_day(new_volume, NEW_POD, 3, []),
        on_the_third_day(new_volume, NEW_POD, 5, alert),
        # An equal count elsewhere is a coincidence.
        *(on_the_third_day(old_loss, other, 3, alert) for other in (SECOND_POD, *OTHER_RELEASES)),
        on_the_third_day(scraped(POD, {other_metric: "3 3 3 3"}), NEW_POD, 3, alert),
        on_the_third_day(plain_loss, PLAIN_SERVER | {"instance": "b:9000"}, 3, alert),
    ]
    check_rules(tests, tmp_path, step="12h")


def test_a_new_pod_with_both_kinds_of_old_losses_raises_no_alert(tmp_path):
    events, clips = LOSSES
    series = scraped(POD, {events: "3", clips: "5"})
    series |= scraped(NEW_POD, {events: "_ _ 3", clips: "_ _ 5"})
    check_rules([rule_test(series, {0: LOSSES.values(), 48 * 60: []})], tmp_path, step="1d")


@pytest.mark.heavy_after_first
@pytest.mark.parametrize("target", [POD, PLAIN_SERVER], ids=["pod", "plain server"])
def test_failing_scrapes_neither_hide_a_problem_nor_raise_an_alert(target, tmp_path):
    tests = [
        rule_test(scraped(target, with_failures(values)), {delay - 1: [], delay: [alert]})
        for alert, delay, values in PROBLEMS
    ]
    healthy = {"minio_node_drive_free_bytes": 10, "minio_node_drive_total_bytes": 100}
    offline = {'zs3_problems{section="mirror"}': 1, "minio_node_replication_link_online": 0}
    catching_up = {'zs3_problems{section="mirror"}': 1, "zs3_mirror_lag_seconds": 901}
    for values, alerts in (healthy, []), (offline, ["Zs3NeedsAttention"]), (catching_up, []):
        tests.append(rule_test(scraped(target, with_failures(values)), {15: alerts, 16: alerts}))
    check_rules(tests, tmp_path)


def test_no_alert_begins_after_its_server_has_been_removed(tmp_path):
    errors = {"minio_s3_requests_total": "0+9", "minio_s3_requests_5xx_errors_total": "0+9"}
    heir = OTHER_RELEASES[0] | {"instance": POD["instance"]}  # it gets the address, and is starting
    tests = []
    for _, delay, values in [*PROBLEMS, ("Zs3ServerErrors", 11, errors)]:
        steps = {name: f"{value}x{delay - 1} stale" for name, value in (values | {"up": 1}).items()}
        series = scraped(POD, steps) | scraped(heir, {"up": f"_x{delay} 0 1"})
        series |= scraped(SECOND_POD, {"up": f"1x{delay - 1} 0 1"})
        tests.append(rule_test(series, {delay: [], delay + 1: []}))
    check_rules(tests, tmp_path)


def test_a_read_only_disk_does_not_change_the_alerts_of_another_server(tmp_path):
    full = {"minio_node_drive_free_bytes": "0 0", "minio_node_drive_total_bytes": "100 100"}
    series = scraped(POD, full | {'zs3_problems{section="server"}': "1 1"})
    series |= scraped(SECOND_POD, full | {"zs3_drive_read_only": "1 1"})
    check_rules([rule_test(series, {60: ["Zs3DiskNearlyFull"]})], tmp_path, step="1h")


def test_the_kubernetes_guide_loads_exactly_the_shipped_rules():
    (commands,) = code_blocks("docs/guides/kubernetes.md", "sh", "PrometheusRule")
    script = "helm() { :; }; kubectl() { cat; }\n" + commands
    resource = yaml.safe_load(subprocess.check_output(["sh", "-ec", script], cwd=HERE))
    assert resource["spec"] == yaml.safe_load(RULES.read_text())
