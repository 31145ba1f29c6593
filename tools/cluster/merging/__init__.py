"""Merging, for a forgotten node that returns, and for a single node that moves into a cluster.

After a wrong --forget, or when disks go back to older states, two sides of a cluster can append
different entries to the same log. When they meet, one side keeps its log (`Side.keeps_log`). Each
node of the other side stops serving and voting, downloads that log into a second database, and
contributes the changes that it made after the last common entry, wherever the cluster has not
changed the same thing since (`Merge`). It never replaces a version that the cluster has changed,
and never weakens a lock. Whatever it cannot contribute is set aside and logged. Then it replaces
its database with the download in one step (`Rejoin`)."""
