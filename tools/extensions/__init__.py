"""One file for each feature that --extension loads. Names that begin with _ are their libraries."""
