output "topic_arn" {
  description = "SNS topic that receives the alarms."
  value       = aws_sns_topic.alarms.arn
}

output "log_group" {
  description = "CloudWatch log group with the refused connections."
  value       = aws_cloudwatch_log_group.flows.name
}

output "key_arn" {
  description = "KMS key of the topic."
  value       = aws_kms_key.this.arn
}
