"""The files that the browser loads for the status page. Start with index.html."""
