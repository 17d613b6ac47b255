output "dns_name" {
  description = "The name that leads to the active site."
  value       = module.recovery.dns_name
}

output "backup_url" {
  description = "The one bucket through which the sites follow each other."
  value       = module.standby.buckets.backup.url
}

output "sites" {
  description = "For each site, the network and the outputs of the example single-region."
  value = {
    for name, site in { primary = module.primary, standby = module.standby } : name => {
      vpc_cidr                  = site.vpc.cidr
      api_url                   = site.api_url
      inference_url             = site.inference_url
      mlflow_url                = site.mlflow_url
      platform_id               = site.platform_id
      secrets                   = site.secrets
      images                    = site.images
      server_ids                = site.server_ids
      gateway_group             = site.gateway_group
      node_groups               = site.node_groups
      buckets                   = site.buckets
      database                  = site.database
      alarm_topic_arn           = site.alarm_topic_arn
    }
  }
}
