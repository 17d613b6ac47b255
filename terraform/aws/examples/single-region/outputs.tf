output "api_url" {
  description = "URL of the servers' API, for NOMAD_ADDR."
  value       = module.site.api_url
}

output "inference_url" {
  description = "URL of the gateways."
  value       = module.site.inference_url
}

output "secrets" {
  description = "ARNs of the secrets. ca holds the root certificate, and operator the first token and the recovery key."
  value       = module.site.secrets
}

output "images" {
  description = "AMI IDs of new hosts. Copy them into the variable images to pin them."
  value       = module.site.images
}

output "server_ids" {
  description = "Instance IDs of the servers."
  value       = module.site.server_ids
}

output "gateway_group" {
  description = "Name of the gateways' Auto Scaling group."
  value       = module.site.gateway_group
}

output "node_groups" {
  description = "Names of the nodes' Auto Scaling groups."
  value       = module.site.node_groups
}

output "buckets" {
  description = "ARN, KMS key and rxvision URL of the site's buckets."
  value       = module.site.buckets
}

output "database" {
  description = "Address of the database and ARN of the secret with its password, or null."
  value       = module.site.database
}

output "alarm_topic_arn" {
  description = "SNS topic that receives the alarms."
  value       = module.site.alarm_topic_arn
}

output "mlflow_url" {
  description = "URL of MLflow behind the servers, for MLFLOW_TRACKING_URI."
  value       = module.site.mlflow_url
}

output "platform_id" {
  description = "Instance ID of the platform host."
  value       = module.site.platform_id
}
