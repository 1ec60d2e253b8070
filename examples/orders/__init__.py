"""Two services that communicate through queues: a shop that takes orders, and a service that charges for them.

    customer → shop → queue "payments" → payments → queue "payment-results" → shop → customer

Neither calls the other, so each keeps working while the other is down. Both store their state in SQLite and process
each order idempotently. The shop sends with an idempotency key and the payments service with a transaction, so either
can be interrupted at any point.

    trimaran local
    python -m examples.orders.shop
    python -m examples.orders.payments
    curl -X POST localhost:8081/orders -d '{"item": "sloop", "cents": 129900}'
    curl localhost:8081/orders/1
"""
