"""The background jobs with which nodes find each other, join and leave.

A new node asks any member to add it. It becomes a member, fetches the log, and then becomes a
voter if `wanted_voters` says so. A member is removed after being offline for --tombstone-grace, by
`zs3 nodes remove` (see ../managed/removal.py), or with --forget. Only --forget needs no majority if
all other voters are present: they continue with whatever they have between them.

A node gives up its metadata only after the cluster that it joins has it (see ../merging). The
database also holds the node's ID. If .node_id is missing, the node continues as if it had lost
power, and removes the members that have been replaced by empty nodes."""
