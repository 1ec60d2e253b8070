"""The responses of the native API as decoded documents, for the command line and the console.

`make reference` generates this package from the types of the same names in the routes. Do not edit it. A node of the
last release omits the fields that were added since, so read those with `get`.
"""

# ruff: noqa: F403
from trimaran.api.responses.cluster import *
from trimaran.api.responses.overview import *
from trimaran.api.responses.push import *
from trimaran.api.responses.resources import *
from trimaran.api.responses.workflows import *
