"""Console for operators who connect with a stock SSH client. It is loaded when the first one connects."""
