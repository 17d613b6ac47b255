mock_provider "aws" {
  mock_data "aws_region" {
    defaults = { region = "us-east-1" }
  }
}

mock_provider "aws" {
  alias = "standby"

  mock_data "aws_region" {
    defaults = { region = "us-west-2" }
  }
}

variables {
  environment   = "test"
  vpc_cidr      = "10.3.0.0/16"
  zones         = ["us-east-1a", "us-east-1b", "us-east-1c"]
  standby_zones = ["us-west-2a", "us-west-2b", "us-west-2c"]
}

run "defaults" {
  command = plan

  assert {
    condition     = module.standby.vpc.cidr == "10.2.0.0/16"
    error_message = "The standby must get the neighboring network."
  }

  assert {
    condition     = keys(module.primary.buckets) == ["models"] && keys(module.standby.buckets) == ["backup", "data", "models"]
    error_message = "There must be one writable backup and data bucket, at the standby site."
  }

  assert {
    condition     = keys(module.primary.replicas) == ["backup", "data"]
    error_message = "The primary site must keep replicas of both."
  }
}

run "unknown_site" {
  command = plan

  variables {
    active_site = "west"
  }

  expect_failures = [var.active_site]
}
