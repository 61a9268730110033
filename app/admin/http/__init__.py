"""The metrics port: metrics, health checks, the JSON API and the web UI.

`views.py` has the routes, and `api.py` the API's operations, which `openapi.py` describes.
`web_ui/` has the files that run in the browser.
"""
