"""The web console, which every node serves under /console. Each page's module is next to its template.

Pages read and change data through the HTTP API (`visit.py`), so the console can do only what the API allows the
visitor's access key to do. Every page works without JavaScript.
"""
