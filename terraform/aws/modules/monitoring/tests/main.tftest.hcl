mock_provider "aws" {
  mock_data "aws_region" {
    defaults = { region = "us-east-1" }
  }

  mock_data "aws_partition" {
    defaults = { partition = "aws" }
  }

  mock_data "aws_caller_identity" {
    defaults = { account_id = "111122223333" }
  }

  mock_resource "aws_kms_key" {
    defaults = { arn = "arn:aws:kms:us-east-1:111122223333:key/own" }
  }

  mock_resource "aws_iam_role" {
    defaults = { arn = "arn:aws:iam::111122223333:role/mock" }
  }

  mock_resource "aws_sns_topic" {
    defaults = { arn = "arn:aws:sns:us-east-1:111122223333:mock" }
  }

  mock_resource "aws_cloudwatch_log_group" {
    defaults = { arn = "arn:aws:logs:us-east-1:111122223333:log-group:mock" }
  }
}

variables {
  name              = "rxvision-test"
  vpc_id            = "vpc-1"
  platform_id       = "i-9"
  server_ids        = ["i-1", "i-2", "i-3"]
  gateway_count     = 2
  metric_dimensions = { api = { TargetGroup = "a" }, inference = { TargetGroup = "i" } }
}

run "active" {
  assert {
    condition     = { for name, a in aws_cloudwatch_metric_alarm.healthy_targets : name => a.threshold } == { api = 3, inference = 2 }
    error_message = "The loss of one server or gateway must raise an alarm."
  }

  assert {
    condition     = aws_sns_topic.alarms.kms_master_key_id == aws_kms_key.this.arn && aws_cloudwatch_log_group.flows.kms_key_id == aws_kms_key.this.arn
    error_message = "Alarms and logs must be encrypted."
  }

  assert {
    condition = alltrue(flatten([
      for policy in [aws_kms_key.this, aws_iam_role_policy.flows] : [
        for s in jsondecode(policy.policy).Statement : [for action in s.Action : !strcontains(action, "*")]
      ]
    ]))
    error_message = "Policies must name each action."
  }
}

run "standby" {
  command = plan

  variables {
    standby = true
  }

  assert {
    condition     = keys(aws_cloudwatch_metric_alarm.healthy_targets) == ["inference"] && length(aws_cloudwatch_metric_alarm.server) == 4
    error_message = "A standby's health check must raise no alarm, but its instances must be watched."
  }
}

run "all_faults_at_once" {
  command = plan

  variables {
    alarm_emails = ["ops"]
    log_days     = 2
  }

  expect_failures = [var.alarm_emails, var.log_days]
}
