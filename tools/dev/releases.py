"""The earlier releases. After a release, add its commit at the top.

release.py checks this list against the changelog, and tests read these commits from the history.
"""

RELEASES = {
    "2.0.0": "51ed856b",
    "1.21.0": "84938a81",
    "1.20.0": "8541223a",
    "1.19.0": "fab25381",
    "1.18.0": "b5dc605b",
    "1.17.0": "d5cd6a77",
    "1.16.0": "896fda3a",
    "1.15.0": "6f3f77ac",
    "1.14.0": "6459d6f4",
    "1.13.0": "fbc9c09",
    "1.12.0": "226fe32",
    "1.11.0": "7a824eb",
    "1.10.0": "9ad82b1",
    "1.9.0": "68c0822",
    "1.8.0": "bd2a573",
    "1.7.0": "9775a87",
    "1.6.1": "c21fbaf",
    "1.6.0": "ffdd06f",
    "1.5.0": "31eeaca",
    "1.4.0": "4f490e7",
    "1.3.0": "8b04eaf",
    "1.2.0": "9454cc6",
    "1.1.0": "0bc1428",
    "1.0.0": "d6d2eca",
}
MISLABELED = ("1.1.0", "1.2.0")  # these releases report their version as 1.0.0
