"""What a node knows about itself and the other members, and the commands that change the members.

Read phases.py first. `PhasedCluster` is the `zs3_dist.Cluster` that has those phases."""
