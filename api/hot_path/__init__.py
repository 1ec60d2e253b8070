"""The hot path: serves repetitive requests without aiohttp's parser, router and middlewares.

A request takes the hot path if its request line and headers match those of an earlier request, apart from a few
header values such as Content-Length (`api.hot_path.header_templates`).
"""
