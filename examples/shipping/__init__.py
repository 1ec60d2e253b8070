"""A shop in Python and a warehouse in Node.js, with a key for each and one trace for each order.

    shop → topic "order-events" → queue "warehouse-orders" → warehouse → queue "shipments" → shop

This command starts a temporary cluster and both services, which print their spans:

    make run-shipping

Kill a node with the command that it shows. Every order is still shipped.
"""
