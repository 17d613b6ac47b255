variable "role" {
  description = "What the host runs: server, agent, gateway or platform."
  type        = string

  validation {
    condition     = contains(["server", "agent", "gateway", "platform"], var.role)
    error_message = "role is \"${var.role}\": use \"server\", \"agent\", \"gateway\" or \"platform\"."
  }
}

variable "region" {
  description = "Names of the installation, of the rxvision region and of the host's datacenter."
  type        = object({ cluster = string, name = string, datacenter = string })
}

variable "servers" {
  description = "Addresses of the servers, or consul://SERVICE."
  type        = list(string)

  validation {
    condition     = length(var.servers) > 0
    error_message = "servers is empty: list at least one address."
  }
}

variable "secrets" {
  description = "References to the secrets ca, server, agent, gateway, operator and platform, and agent-POOL for further node pools. Never their values."
  type        = map(string)

  validation {
    condition     = toset([for name in keys(var.secrets) : name if name != "platform" && !startswith(name, "agent-")]) == toset(["agent", "ca", "gateway", "operator", "server"])
    error_message = "secrets must have the keys agent, ca, gateway, operator and server, and otherwise only platform and agent-POOL."
  }
}

variable "names" {
  description = "For a server, the DNS names under which clients reach the API."
  type        = list(string)
  default     = null
}

variable "gateway_names" {
  description = "For a server, the DNS names under which clients reach the gateways of all sites."
  type        = list(string)
  default     = null
}

variable "group" {
  description = "For an agent, the name of its node group."
  type        = string
  default     = null
}

variable "data_volume" {
  description = "ID of the volume that holds a server's data."
  type        = string
  default     = null
}

variable "settings" {
  description = "Settings of the role, as in docs/reference/configuration.md. They are not secret."
  type        = any
  default     = {}

  validation {
    condition     = !can(regex("://[^/@\"]*:[^/@\"]*@", jsonencode(var.settings)))
    error_message = "settings contains a URL with a password. User data is not secret: use Vault for credentials."
  }
}

variable "platform" {
  description = "The field platform of the document. Default: the region has no platform host."
  type        = any
  default     = null
}
