"""The tasks of the shop in the documentation's screenshots. They have real faults."""

import socket
import threading

from trimaran.tasks import App, current_task

app = App(queues={"payments": {"attempts_max": 3, "dead_letter_queue": "payments-dead", "history": 86_400}})
EURO_RATES = {"EUR": 1.0, "USD": 0.92}
ledger = threading.Lock()


def in_euros(amount: int, currency: str) -> float:
    return amount * EURO_RATES[currency]


def call_bank(order: int, euros: float) -> bytes:
    connection, silent_bank = socket.socketpair()
    with connection, silent_bank:
        connection.settimeout(0.01)
        connection.sendall(f"{order} {euros}".encode())
        return connection.recv(100)


@app.task(queue="payments")
def charge_card(order: int, amount: int, currency: str) -> None:
    call_bank(order, in_euros(amount, currency))


@app.task(queue="payments")
def refund(order: int, amount: int) -> None:
    call_bank(order, -amount)


@app.task(queue="invoices")
def export_invoices(month: str) -> None:
    current_task().progress({"step": "locking the ledger"})
    with ledger:
        current_task().progress({"step": f"exporting {month}"})


@app.task(queue="crm", attempts=12, backoff=300)
def sync_crm(customer: int, fields: list[str]) -> None:
    raise ConnectionError(f"the CRM refused the update of customer {customer}: HTTP 503")


@app.task(queue="crm")
def send_reminder(email: str, order: int) -> None:
    current_task().progress({"to": email, "order": order})
