output "name" {
  description = "Name of the installation."
  value       = local.name
}

output "api_url" {
  description = "URL of the servers' API, for NOMAD_ADDR."
  value       = "https://${module.load_balancer.dns.name}:${module.load_balancer.ports.api}"
}

output "inference_url" {
  description = "URL of the gateways."
  value       = "https://${module.load_balancer.dns.name}"
}

output "secrets" {
  description = "ARNs of the secrets. ca holds the root certificate, and operator the first token and the recovery key."
  value       = module.cluster.secrets
}

output "images" {
  description = "AMI IDs of new hosts. Copy them into the variable images to pin them."
  value       = module.cluster.images
}

output "server_ids" {
  description = "Instance IDs of the servers."
  value       = module.cluster.server_ids
}

output "gateway_group" {
  description = "Name of the gateways' Auto Scaling group."
  value       = module.cluster.gateway_group
}

output "node_groups" {
  description = "Names of the nodes' Auto Scaling groups."
  value       = module.cluster.node_groups
}

output "buckets" {
  description = "ARN, KMS key and rxvision URL of the site's buckets."
  value       = module.storage.buckets
}

output "database" {
  description = "Address of the database and ARN of the secret with its password, or null."
  value       = module.storage.database
}

output "alarm_topic_arn" {
  description = "SNS topic that receives the alarms."
  value       = module.monitoring.topic_arn
}

output "vpc" {
  description = "ID, network, AWS region and private route tables of the VPC."
  value       = module.networking.vpc
}

output "load_balancer" {
  description = "DNS name and hosted zone of the load balancer."
  value       = module.load_balancer.dns
}

output "key_arn" {
  description = "The site's KMS key."
  value       = module.storage.key_arn
}

output "cidrs" {
  description = "Networks of the subnets, for the other site's peer_cidrs."
  value       = module.networking.cidrs
}

output "sources" {
  description = "Networks from which the site's hosts connect, for the other site's peer_sources."
  value       = module.networking.sources
}

output "server_addresses" {
  description = "Private addresses of the servers, for the other site's peer_servers."
  value       = module.cluster.server_addresses
}

output "replicas" {
  description = "Read-only buckets, for the other site's replicate_to."
  value       = module.storage.replicas
}

output "replica_secrets" {
  description = "ARNs of the secrets' replicas, for the other site's secrets."
  value       = module.cluster.replica_secrets
}

output "mlflow_url" {
  description = "URL of MLflow behind the servers, for MLFLOW_TRACKING_URI."
  value       = "https://${module.load_balancer.dns.name}:${module.load_balancer.ports.mlflow}"
}

output "platform_id" {
  description = "Instance ID of the platform host."
  value       = module.cluster.platform_id
}

output "platform_host" {
  description = "Address and site of the platform host, for the other site's peer_platform."
  value       = module.cluster.platform_host
}
