"""Everything that a cluster needs to run for years, built on the log and the blocks of zs3_dist.py.

`opening.py` puts a node together. It and the files beside it use the directories, and each
directory imports only from those above it:

    database/       replacing a node's database, and keeping the files that may still be needed
    node/           a node's phases, identity and clock, and the commands that change the members
    status/         whether the cluster is ready and complete, and what to do if it is not
    managed/        the subclasses of `Cluster` and `DistributedStore` that a node runs
    merging/        contributing the changes of a log that has diverged
    membership/     joining, gossip, --forget, leaving, and finding nodes on the network
    repair/         repairing corrupted metadata
    upkeep/         checking the disk, and making room on it
    old_formats/    reading the data of releases before 1.9

Begin with the table PHASES in node/phases.py, which lists every message and job.
DESIGN.md explains the design."""
