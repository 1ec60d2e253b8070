terraform {
  required_providers {
    aws = {
      source  = "hashicorp/aws"
      version = "~> 6.0"
    }
  }
}

variable "endpoint" {
  description = "The URL of a Trimaran node."
  default     = "http://127.0.0.1:7700"
}

provider "aws" {
  region = "us-east-1"

  # Any values work on the node's own machine until the cluster has access keys.
  access_key = "any"
  secret_key = "any"

  # Without these settings, the provider contacts AWS and the EC2 metadata service.
  skip_credentials_validation = true
  skip_metadata_api_check     = true
  skip_region_validation      = true
  skip_requesting_account_id  = true

  endpoints {
    sns = var.endpoint
    sqs = var.endpoint
  }
}
