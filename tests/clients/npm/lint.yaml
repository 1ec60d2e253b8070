# Redocly's rules for the OpenAPI document. Under its usual name, this file would also configure openapi-typescript.
extends: [recommended-strict]
telemetry: "off"
rules:
  # Every error has the same schema, which the response `default` describes.
  operation-4xx-response: "off"
  # It does not see that a `required` under `not` refers to the properties of the enclosing schema.
  no-required-schema-properties-undefined: "off"
