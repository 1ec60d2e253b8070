"""Turns the API's values into the text and form fields that pages show. Nothing here calls the API."""
