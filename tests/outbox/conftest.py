import pytest

from tests.outbox.postgres import Postgres
from tests.outbox.shop import POSTGRES, Shop
from trimaran.testing import InMemoryCluster


@pytest.fixture(scope="module")
def postgres(tmp_path_factory):
    with Postgres(tmp_path_factory.mktemp("postgres")) as server:
        yield server


@pytest.fixture(params=[POSTGRES, "sqlite"])
def database_url(request, tmp_path):
    """The URL of an empty database."""
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/shop.db"
    server = request.getfixturevalue("postgres")
    return server.url(server.create_database())


@pytest.fixture
def shop(database_url):
    shop = Shop(database_url)
    yield shop
    shop.engine.dispose()


@pytest.fixture
async def client():
    async with InMemoryCluster() as client:
        await client.queue("orders").create()
        yield client
