"""Keys with dots: their limits, and their meaning in each kind of stored filter."""

import json

import pytest

from tests.storage.test_filter_indexes import Shard
from trimaran.cluster.leader.matching import Matching
from trimaran.cluster.leader.topic_routing import Router
from trimaran.storage.block import encode_block
from trimaran.storage.filters.budget import run_to_completion
from trimaran.storage.filters.compiler import compile_filter
from trimaran.storage.limits import FILTER_NESTING_MAX, FILTER_STEPS_MAX
from trimaran.storage.operations.publish import Publish
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.redrive import PreviewRedrive
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Claim, Nack
from trimaran.storage.operations.topics import PutSubscription, PutTopic
from trimaran.storage.queries.answer import answer
from trimaran.storage.records import RedriveFilter

DOTTED = '{"ship.port": ["Oslo"]}'
BODIES = [(b'{"ship.port": "Oslo"}', b""), (b'{"ship": {"port": "Oslo"}}', b"")]


def test_dotted_key_of_a_subscription_matches_both_spellings():
    shard = Shard()
    shard.do(PutTopic("t"))
    shard.do(PutSubscription("t", "s", "q", filter=DOTTED, filter_on="body"))
    router = Router(shard.store, Matching(lambda: 0.0))
    routed = run_to_completion(router.with_targets(Publish("t", 2), memoryview(encode_block(BODIES))))
    assert [target.wanted for target in routed.targets] == [[(0, 2)]]


def test_dotted_key_of_a_filter_index_matches_both_spellings():
    shard, receive = Shard(), Receive("q", 10, 0, 1, filter=DOTTED, filter_on="body")
    shard.do(receive)
    shard.do(Send("q", 2), BODIES)
    shard.index_messages()
    assert sum(each.count for each in shard.do(receive).deliveries) == 2


def test_dotted_key_of_a_redrive_matches_both_spellings():
    shard = Shard()
    shard.do(Send("q", 2), BODIES)
    shard.do(Receive("q", 2, 0, 1))
    shard.do(Nack("q", [Claim(1, 1, 2)], give_up=True))
    preview, _ = answer(shard.store, PreviewRedrive("q", filter=RedriveFilter(body=DOTTED)))
    assert preview.destinations == {"q": 2}


@pytest.mark.parametrize("key", [".", "a.", ".a", "a..b", "a.$or", "$or.a", "." * 1024])
@pytest.mark.parametrize("on", ["body", "attributes"])
def test_dotted_key_always_matches_itself(key, on):
    assert compile_filter(json.dumps({key: [1]}), on).matches({key: 1})


@pytest.mark.parametrize("parts", [FILTER_NESTING_MAX, FILTER_NESTING_MAX + 1])
def test_dotted_key_is_a_path_up_to_the_nesting_limit(parts):
    body = json.loads('{"a":' * parts + "1" + "}" * parts)
    compiled = compile_filter(json.dumps({".".join("a" * parts): [1]}), "body")
    assert compiled.matches(body) == (parts == FILTER_NESTING_MAX)


def test_dotted_keys_that_the_filter_does_not_use_cost_no_steps():
    body = {"ship.name": 1, "ship": [{"port": "Oslo", "a.b": 1}] * FILTER_STEPS_MAX}
    assert compile_filter(DOTTED, "body").matches(body)
    assert compile_filter(DOTTED, "body").evaluate(body | {"ship.port": 1}).timed_out


def test_dotted_key_finds_the_members_of_an_object_that_is_spelled_twice():
    body = {"a": {"b": {"x": 1}}, "a.b": {"y": 2}, "a.b.x": [3]}
    assert compile_filter('{"a.b": {"x": [1], "y": [2]}, "a.b.x": [3]}', "body").matches(body)
    assert compile_filter('{"a.b.x": [4]}', "body").explain(body) == ("/a.b.x", "[4]", "[1, [3]]")
