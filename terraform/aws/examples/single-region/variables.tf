# Only environment and vpc_cidr are required. The module site has more variables.

variable "environment" {
  description = "Short name that tells installations apart, such as prod."
  type        = string
}

variable "vpc_cidr" {
  description = "Private IPv4 network of the VPC, from /16 to /20."
  type        = string
}

variable "aws_region" {
  description = "AWS region."
  type        = string
  default     = "us-east-1"
}

variable "zones" {
  description = "Three availability zones. Default: the first three."
  type        = list(string)
  default     = null
}

variable "images" {
  description = "AMI IDs for server, gpu, gateway and cpu. Default: the newest images of the account."
  type        = map(string)
  default     = {}
}

variable "operator_cidrs" {
  description = "Networks that may call the servers' API and models."
  type        = set(string)
  default     = []
}

variable "client_cidrs" {
  description = "Networks that may call models."
  type        = set(string)
  default     = []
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

variable "extra_ports" {
  description = "Connections to allow besides the documented ones; see the module ports."
  type        = any
  default     = {}
}

variable "gateway_count" {
  description = "Number of gateways."
  type        = number
  default     = 2
}

variable "settings" {
  description = "Additional settings for the roles server, agent and gateway."
  type        = any
  default     = {}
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

variable "platform" {
  description = "instance_type, data_gib and feast_projects of the platform host; see the module cluster."
  type        = any
  default     = {}
}

variable "cdn" {
  description = "domain, zone_id and certificates of CloudFront; see docs/operate/cdn.md. Default: none."
  type        = object({ domain = string, zone_id = string, certificates = map(string) })
  default     = null
}
