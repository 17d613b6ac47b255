variable "environment" {
  description = "Short name that tells installations apart, such as prod."
  type        = string

  validation {
    condition     = can(regex("^[a-z]([a-z0-9]|-[a-z0-9])*$", var.environment))
    error_message = "environment is \"${var.environment}\": use lowercase letters, digits and single inner hyphens, starting with a letter."
  }

  validation {
    condition     = length(var.environment) <= 12
    error_message = "environment is \"${var.environment}\": use at most 12 characters, because AWS limits the names that contain it."
  }
}

variable "vpc_cidr" {
  description = "Private IPv4 network of the VPC, from /16 to /20."
  type        = string
}

variable "zones" {
  description = "Three availability zones. Default: the first three."
  type        = list(string)
  default     = null
}

variable "nat_per_zone" {
  description = "Whether each zone gets a NAT gateway."
  type        = bool
  default     = false
}

variable "public" {
  description = "Whether the load balancer has public addresses. Only the listed networks may connect either way."
  type        = bool
  default     = true
}

variable "client_cidrs" {
  description = "Networks that may call models."
  type        = set(string)
  default     = []
}

variable "operator_cidrs" {
  description = "Networks that may call the servers' API and models."
  type        = set(string)
  default     = []
}

variable "extra_ports" {
  description = "Connections to allow besides the documented ones; see the module ports."
  type        = any
  default     = {}
}

variable "dns_names" {
  description = "Names for the certificates, besides the load balancer's own."
  type        = list(string)
  default     = []
}

variable "session_manager" {
  description = "Whether hosts register with Systems Manager, for shells and port forwarding."
  type        = bool
  default     = true
}

variable "images" {
  description = "AMI IDs for server, gpu, platform, gateway and cpu. Default: the newest images of the account."
  type        = map(string)
  default     = {}

  validation {
    condition     = length(setsubtract(keys(var.images), ["cpu", "gateway", "gpu", "platform", "server"])) == 0
    error_message = "images may have only the keys cpu, gateway, gpu, platform and server."
  }
}

variable "servers" {
  description = "instance_type and data_gib of the servers."
  type        = any
  default     = {}
}

variable "gateway_count" {
  description = "Number of gateways."
  type        = number
  default     = 2
}

variable "gateway_instance_type" {
  description = "Instance type of the gateways."
  type        = string
  default     = "c6i.large"
}

variable "node_pools" {
  description = "Node pools; see the module cluster. Default: one pool with CPU, GPU and spot nodes."
  type        = any
  default     = null
}

variable "instance_types" {
  description = "Additional instance types and prices; see the module cluster."
  type        = any
  default     = {}
}

variable "settings" {
  description = "Additional settings for the roles server, agent and gateway."
  type        = any
  default     = {}

  validation {
    condition     = try(length(setsubtract(keys(var.settings), ["agent", "gateway", "server"])) == 0, false)
    error_message = "settings must be an object with only the keys agent, gateway and server."
  }
}

variable "trust_all_jobs" {
  description = "Whether settings may enable raw_exec."
  type        = bool
  default     = false
}

variable "database" {
  description = "PostgreSQL; see the module storage. Use {} for the defaults. Default: none."
  type        = any
  default     = null
}

variable "cache" {
  description = "Shared response cache; see the module storage. Use {} for the defaults. Default: none."
  type        = any
  default     = null
}

variable "alarm_emails" {
  description = "Addresses that receive alarms."
  type        = set(string)
  default     = []
}

variable "protect_data" {
  description = "Whether destroy spares buckets with objects and the database, and takes final snapshots."
  type        = bool
  default     = true
}

variable "standby" {
  description = "Whether servers without data follow the backup instead of creating a region."
  type        = bool
  default     = false
}

variable "active" {
  description = "Whether to raise an alarm if the servers fail their health check, as a standby's do."
  type        = bool
  default     = true
}

variable "peer_cidrs" {
  description = "The other site's output cidrs."
  type        = map(list(string))
  default     = {}
}

variable "peer_sources" {
  description = "The other site's output sources."
  type        = list(string)
  default     = []
}

variable "peer_servers" {
  description = "The other site's output server_addresses."
  type        = list(string)
  default     = []
}

variable "backup_bucket" {
  description = "The bucket backup in the other site's output buckets. Default: this site holds the backup."
  type        = object({ arn = string, key_arn = string, url = string })
  default     = null
}

variable "replicas" {
  description = "The other site's buckets of which this site keeps replicas. For backup and data, set backup_bucket and data_bucket too."
  type        = set(string)
  default     = []
}

variable "replicate_to" {
  description = "The other site's output replicas."
  type        = map(object({ arn = string, key_arn = string }))
  default     = {}
}

variable "secrets" {
  description = "The other site's output replica_secrets. Default: this site creates the secrets."
  type        = map(string)
  default     = null
}

variable "secret_replica" {
  description = "AWS region and KMS key of the site that gets replicas of the secrets."
  type        = object({ region = string, key_arn = string })
  default     = null
}

variable "platform" {
  description = "instance_type, data_gib and feast_projects of the platform host; see the module cluster."
  type        = any
  default     = {}
}

variable "peer_platform" {
  description = "The other site's output platform_host."
  type        = list(object({ address = string, site = string }))
  default     = []
}

variable "data_bucket" {
  description = "The bucket data in the other site's output buckets. Default: this site holds it."
  type        = object({ arn = string, key_arn = string, name = string, region = string })
  default     = null
}

variable "cdn" {
  description = "CloudFront: its domain, the public hosted zone, and ACM certificates by AWS region. A second site sets primary to false. Default: none."
  type        = object({ domain = string, zone_id = string, certificates = map(string), primary = optional(bool, true) })
  default     = null

  validation {
    condition     = var.cdn == null || can([var.cdn.certificates["us-east-1"], var.cdn.certificates[data.aws_region.this.region]])
    error_message = "cdn.certificates needs an entry for us-east-1 and for the AWS region of each site."
  }
}
