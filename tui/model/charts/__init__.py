"""Time series, and the charts, meters and timelines that display them."""
