output "server_addresses" {
  description = "Fixed private addresses of the servers."
  value       = local.server_addresses
}

output "server_ids" {
  description = "Instance IDs of the servers."
  value       = aws_instance.server[*].id
}

output "gateway_group" {
  description = "Name of the gateways' Auto Scaling group."
  value       = aws_autoscaling_group.gateway.name
}

output "node_groups" {
  description = "Names of the nodes' Auto Scaling groups."
  value       = [for group in aws_autoscaling_group.node : group.name]
}

output "images" {
  description = "AMI IDs of new hosts, in the form of the variable images."
  value       = local.images
}

output "secrets" {
  description = "ARNs of the secrets ca, server, agent, gateway, platform and operator, and agent-POOL for each node pool but default."
  value       = local.secrets
}

output "replica_secrets" {
  description = "ARNs of the secrets' replicas at the other site. They differ from the originals only in the AWS region."
  value = {
    for name in local.secret_names : name => replace(
      local.secrets[name], ":${local.aws_region}:", ":${try(var.secret_replica.region, local.aws_region)}:"
    )
  }
}

output "platform_id" {
  description = "Instance ID of the platform host."
  value       = aws_instance.platform.id
}

output "platform_host" {
  description = "Address and site of the platform host, for the other site's peer_platform."
  value       = local.platform_host
}
