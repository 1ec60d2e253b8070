"""The requests and responses of SQS and SNS, as their service models define them."""
