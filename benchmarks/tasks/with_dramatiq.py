"""dramatiq."""

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from benchmarks.tasks import meter
from trimaran.dramatiq import TrimaranBroker

dramatiq.set_broker(RedisBroker(url=meter.BROKER) if meter.ON_REDIS else TrimaranBroker(meter.BROKER))


@dramatiq.actor
def short(text: str) -> None:
    meter.count_task()


if __name__ == "__main__":
    meter.produce(short.send)
