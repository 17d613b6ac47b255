variable "name" {
  description = "Name of the installation, by which the node autoscaler finds its groups."
  type        = string
}

variable "region" {
  description = "Name of the rxvision region, which is the same at all sites."
  type        = string
  default     = "global"
}

variable "network" {
  description = "Outputs of the module networking."
  type = object({
    vpc_id             = string
    zones              = list(string)
    platform_address   = string
    server_cidrs       = list(string)
    subnet_ids         = object({ server = list(string), gateway = list(string), node = list(string) })
    security_group_ids = object({ server = string, gateway = string, node = string, platform = string })
  })
}

variable "key_arn" {
  description = "KMS key of the secrets and the data volumes."
  type        = string
}

variable "buckets" {
  description = "The site's own bucket for models, and the backup bucket that all sites share."
  type = object({
    models = object({ arn = string, key_arn = string, url = string })
    backup = object({ arn = string, key_arn = string, url = string })
  })
}

variable "target_group_arns" {
  description = "Target groups of the load balancer: inference for the gateways, and api and any others for the servers."
  type        = map(string)
}

variable "dns_names" {
  description = "Names under which clients reach the servers and gateways of all sites."
  type        = list(string)

  validation {
    condition     = alltrue([for name in var.dns_names : can(regex("^[A-Za-z0-9]([A-Za-z0-9.-]*[A-Za-z0-9])?$", name))])
    error_message = "dns_names must list host names without a scheme, a port or a final dot, such as models.example.com."
  }
}

variable "images" {
  description = "AMI IDs. server, gpu and platform default to the account's newest images, and gateway and cpu default to server."
  type = object({
    server   = optional(string)
    platform = optional(string)
    gpu      = optional(string)
    gateway  = optional(string)
    cpu      = optional(string)
  })
  default = {}

  validation {
    condition     = alltrue([for id in var.images : id == null || can(regex("^ami-[0-9a-f]+$", id))])
    error_message = "images must hold AMI IDs, such as ami-0123456789abcdef0."
  }
}

variable "servers" {
  description = "Instance type of the servers, and the size of each one's data volume."
  type = object({
    instance_type = optional(string, "m6i.large")
    data_gib      = optional(number, 50)
  })
  default = {}

  validation {
    condition     = var.servers.data_gib >= 10
    error_message = "servers.data_gib is ${var.servers.data_gib}: use at least 10."
  }
}

variable "gateway_count" {
  description = "Number of gateways."
  type        = number
  default     = 2

  validation {
    condition     = contains(range(1, 13), var.gateway_count)
    error_message = "gateway_count is ${var.gateway_count}: use a whole number from 1 to 12."
  }
}

variable "gateway_instance_type" {
  description = "Instance type of the gateways."
  type        = string
  default     = "c6i.large"
}

variable "node_pools" {
  description = "Node pools by name: instance types for each market, limits, and the budget per hour (0 is none)."
  type = map(object({
    on_demand = optional(set(string), [])
    spot      = optional(set(string), [])
    min_nodes = optional(number, 0)
    max_nodes = optional(number, 10)
    budget    = optional(number, 0)
    disk_gib  = optional(number, 200)
  }))
  nullable = false

  # Jobs that name no pool get CPUs and GPUs. One small node stays, because a node checks each model that is pushed.
  default = {
    default = {
      on_demand = ["m6i.large", "m6i.2xlarge", "g4dn.xlarge", "g4dn.12xlarge", "g5.xlarge", "g6.xlarge"]
      spot      = ["g4dn.xlarge", "g5.xlarge", "g6.xlarge"]
      min_nodes = 1
      budget    = 10
    }
  }

  validation {
    condition     = alltrue([for name in keys(var.node_pools) : name != "all" && can(regex("^[A-Za-z0-9_-]{1,64}$", name))])
    error_message = "A name in node_pools must have 1 to 64 letters, digits, hyphens or underscores, and must not be \"all\"."
  }

  validation {
    condition     = var.secrets == null || alltrue([for pool in keys(var.node_pools) : pool == "default" || can(var.secrets["agent-${pool}"])])
    error_message = "One of node_pools has no secret at the first site. Add the pool there too, where min_nodes may be 0."
  }

  validation {
    condition     = alltrue([for pool in var.node_pools : length(pool.on_demand) + length(pool.spot) > 0])
    error_message = "Each of node_pools needs an instance type in on_demand or spot."
  }

  validation {
    condition = alltrue([
      for pool in var.node_pools : length(setsubtract(setunion(pool.on_demand, pool.spot), keys(local.instance_types))) == 0
    ])
    error_message = "node_pools names an unknown instance type. Describe it in instance_types, or use: ${join(", ", keys(local.instance_types))}."
  }

  validation {
    condition = alltrue([
      for pool in var.node_pools :
      can(regex("^[0-9]+ [1-9][0-9]*$", "${pool.min_nodes} ${pool.max_nodes}")) && pool.min_nodes <= pool.max_nodes
    ])
    error_message = "In node_pools, max_nodes must be a whole number of at least 1, and min_nodes one from 0 to max_nodes."
  }

  validation {
    condition     = alltrue([for pool in var.node_pools : pool.budget >= 0])
    error_message = "In node_pools, budget must not be negative: use 0 for no budget."
  }

  validation {
    condition     = alltrue([for pool in var.node_pools : pool.disk_gib >= 40])
    error_message = "In node_pools, disk_gib must be at least 40, because the image takes up to 20."
  }
}

variable "instance_types" {
  description = "Instance types that add to or replace those in instance_types.json. Prices are per hour, and cores are vCPUs."
  type = map(object({
    cores          = number
    mhz            = number
    memory_gib     = number
    gpus           = optional(number, 0)
    gpu_model      = optional(string, "")
    gpu_memory_mib = optional(number, 0)
    price          = number
    spot_price     = number
  }))
  default = {}

  validation {
    condition     = alltrue([for t in var.instance_types : min(t.cores, t.mhz, t.memory_gib, t.price, t.spot_price) > 0])
    error_message = "In instance_types, cores, mhz, memory_gib, price and spot_price must be positive."
  }

  validation {
    condition     = alltrue([for t in var.instance_types : t.gpus == 0 || (t.gpu_model != "" && t.gpu_memory_mib > 0)])
    error_message = "In instance_types, a type with GPUs needs gpu_model and gpu_memory_mib, as nvidia-smi shows them."
  }
}

variable "settings" {
  description = "Additional settings of each role, as in docs/reference/configuration.md. They are not secret."
  type = object({
    server  = optional(any, {})
    agent   = optional(any, {})
    gateway = optional(any, {})
  })
  default = {}

  validation {
    condition     = length(setintersection(keys(var.settings.server), ["backup", "blobs", "site", "standby"])) == 0
    error_message = "settings.server must not set backup, blobs, site or standby: this module sets them."
  }

  validation {
    condition     = !contains(["true", "1"], try(tostring(var.settings.agent.raw_exec), "")) || var.trust_all_jobs
    error_message = "settings.agent.raw_exec lets any job read the node's credentials: set trust_all_jobs to accept that."
  }
}

variable "trust_all_jobs" {
  description = "Whether settings may enable raw_exec, whose tasks run as root on the node."
  type        = bool
  default     = false
}

variable "session_manager" {
  description = "Whether hosts register with Systems Manager, through which operators get a shell or forward a port."
  type        = bool
  default     = true
}

variable "protect_data" {
  description = "Whether destroy leaves snapshots of the data volumes, and keeps the secrets recoverable for 30 days."
  type        = bool
  default     = true
}

variable "standby" {
  description = "Whether servers without data follow the backup instead of creating a region."
  type        = bool
  default     = false
}

variable "peer_servers" {
  description = "Addresses of the other site's servers."
  type        = list(string)
  default     = []
}

variable "secrets" {
  description = "The output replica_secrets of the first site. Default: this site creates the secrets."
  type        = map(string)
  default     = null

  validation {
    condition     = var.secrets == null || var.standby
    error_message = "A site that uses another site's secrets must set standby, or it would create a second region."
  }
}

variable "secret_replica" {
  description = "AWS region and KMS key of the other site, which gets replicas of the secrets."
  type        = object({ region = string, key_arn = string })
  default     = null
}

variable "platform" {
  description = "Size of the platform host, and Feast's projects with the number of each one's Redis database."
  type = object({
    instance_type  = optional(string, "m6i.large")
    data_gib       = optional(number, 100)
    feast_projects = optional(map(number), {})
  })
  default = {}

  validation {
    condition     = var.platform.data_gib >= 40
    error_message = "platform.data_gib is ${var.platform.data_gib}: use at least 40, because logs and metrics take 20."
  }

  validation {
    condition = length(var.platform.feast_projects) == length(distinct([
      for name, db in var.platform.feast_projects : db if contains(range(40), db) && can(regex("^[a-z][a-z0-9_]*$", name))
    ]))
    error_message = "Each of platform.feast_projects needs a name of lowercase letters, digits and underscores, and a number of its own from 0 to 39."
  }
}

variable "data_bucket" {
  description = "The bucket for MLflow's artifacts and Feast's projects, which all sites share."
  type        = object({ arn = string, key_arn = string, name = string, region = string })
}

variable "alert_topic" {
  description = "SNS topic for Alertmanager, and its KMS key."
  type        = object({ arn = string, key_arn = string })
}

variable "peer_platform" {
  description = "The other site's output platform_host."
  type        = list(object({ address = string, site = string }))
  default     = []
}
