"""Queues, topics, subscriptions and messages that are made through the SQS and SNS APIs."""

import json

import boto3

REGION = "us-east-1"
ARN = f"arn:aws:sqs:{REGION}:000000000000:"
ATTRIBUTES = {
    "size": {"DataType": "Number.int", "StringValue": "42"},
    "seal": {"DataType": "Binary", "BinaryValue": b"\xfe\x00"},
}
QUEUES = {
    "sqs-dead": {},
    "sqs-work": {
        "VisibilityTimeout": "3600",
        "RedrivePolicy": json.dumps({"deadLetterTargetArn": f"{ARN}sqs-dead", "maxReceiveCount": 4}),
    },
    "sqs-ordered.fifo": {"FifoQueue": "true", "ContentBasedDeduplication": "true"},
    "sns-raw": {},
    "sns-wrapped": {},
}
FIFO_MESSAGES = [
    {"MessageBody": "by content", "MessageGroupId": "g"},
    {"MessageBody": "by id", "MessageGroupId": "g", "MessageDeduplicationId": "id-1"},
]
CHANGED_ATTRIBUTES = ("SqsManagedSseEnabled", "SubscriptionPrincipal")
"""Constants, not stored data. Release 4dba0a8 reported values that differ from those of AWS."""


def _stored(response):
    return {name: value for name, value in response["Attributes"].items() if name not in CHANGED_ATTRIBUTES}


class Aws:
    """Blocking. The clients keep working across the upgrade, as those of a user would."""

    def __init__(self, url, key):
        options = {"aws_access_key_id": key["id"], "aws_secret_access_key": key["secret"], "region_name": REGION}
        self.sqs, self.sns = (boto3.client(service, endpoint_url=url, **options) for service in ("sqs", "sns"))

    def store(self):
        sqs, sns = self.sqs, self.sns
        self.urls = {
            name: sqs.create_queue(QueueName=name, Attributes=attributes, tags={"owner": "dock"})["QueueUrl"]
            for name, attributes in QUEUES.items()
        }
        self.topic = sns.create_topic(Name="news", Tags=[{"Key": "owner", "Value": "dock"}])["TopicArn"]
        filtered = {"RawMessageDelivery": "true", "FilterPolicy": json.dumps({"size": [42]})}
        self.subscriptions = [
            sns.subscribe(TopicArn=self.topic, Protocol="sqs", Endpoint=ARN + queue, Attributes=attributes)[
                "SubscriptionArn"
            ]
            for queue, attributes in (("sns-raw", filtered), ("sns-wrapped", {}))
        ]
        self.published = self._publish("old", Subject="Tide")
        sqs.send_message(QueueUrl=self.urls["sqs-work"], MessageBody="in flight")
        [self.in_flight] = self._receive("sqs-work")
        self.sent = sqs.send_message(
            QueueUrl=self.urls["sqs-work"], MessageBody="wäiting", MessageAttributes=ATTRIBUTES
        )
        self.fifo = self._send_to_fifo()

    def read(self):
        found = {
            "topic": self.sns.get_topic_attributes(TopicArn=self.topic)["Attributes"],
            "topic tags": self.sns.list_tags_for_resource(ResourceArn=self.topic)["Tags"],
        }
        for arn in self.subscriptions:
            found[arn] = _stored(self.sns.get_subscription_attributes(SubscriptionArn=arn))
        for name, url in self.urls.items():
            found[name] = _stored(self.sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["All"]))
            found[f"{name} tags"] = self.sqs.list_queue_tags(QueueUrl=url)["Tags"]
        return found

    def resume(self):
        assert self._send_to_fifo() == self.fifo
        [waiting] = self._receive("sqs-work")
        assert (waiting["MessageId"], waiting["Body"]) == (self.sent["MessageId"], "wäiting")
        assert waiting["MessageAttributes"] == ATTRIBUTES
        handle = self.in_flight["ReceiptHandle"]
        self.sqs.change_message_visibility(QueueUrl=self.urls["sqs-work"], ReceiptHandle=handle, VisibilityTimeout=0)
        assert [message["MessageId"] for message in self._receive("sqs-work")] == [self.in_flight["MessageId"]]
        [envelope] = (json.loads(message["Body"]) for message in self._receive("sns-wrapped"))
        assert (envelope["MessageId"], envelope["Subject"]) == (self.published["MessageId"], "Tide")
        self.sns.publish(TopicArn=self.topic, Message="filtered out")
        self._publish("new")
        assert [message["Body"] for message in self._receive("sns-raw")] == ["old", "new"]

    def _publish(self, text, **more):
        size = {"size": {"DataType": "Number", "StringValue": "42"}}
        return self.sns.publish(TopicArn=self.topic, Message=text, MessageAttributes=size, **more)

    def _send_to_fifo(self):
        sent = [self.sqs.send_message(QueueUrl=self.urls["sqs-ordered.fifo"], **each) for each in FIFO_MESSAGES]
        return [(each["MessageId"], each["SequenceNumber"]) for each in sent]

    def _receive(self, queue):
        options = {"MaxNumberOfMessages": 10, "MessageAttributeNames": ["All"]}
        return self.sqs.receive_message(QueueUrl=self.urls[queue], **options).get("Messages", [])
