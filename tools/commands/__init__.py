"""One file for each command, such as `zs3 status`. Names that begin with _ are their libraries."""
