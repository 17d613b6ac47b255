variable "name" {
  description = "Name of the installation, which starts the name of each resource."
  type        = string
}

variable "vpc_id" {
  description = "VPC whose refused connections are logged."
  type        = string
}

variable "server_ids" {
  description = "Instance IDs of the servers."
  type        = list(string)
}

variable "gateway_count" {
  description = "Number of gateways that should be healthy."
  type        = number
}

variable "metric_dimensions" {
  description = "The output metric_dimensions of the load balancer."
  type        = object({ inference = map(string), api = map(string) })
}

variable "standby" {
  description = "Whether the site is a standby, whose servers are expected to fail the load balancer's health check."
  type        = bool
  default     = false
}

variable "alarm_emails" {
  description = "Addresses that receive alarms. Each must confirm its subscription."
  type        = set(string)
  default     = []

  validation {
    condition     = alltrue([for address in var.alarm_emails : can(regex("^[^@ ]+@[^@ ]+\\.[^@ ]+$", address))])
    error_message = "alarm_emails must list email addresses, such as ops@example.com."
  }
}

variable "log_days" {
  description = "How long to keep the log of refused connections, in days."
  type        = number
  default     = 30

  validation {
    condition     = contains([1, 3, 7, 14, 30, 60, 90, 180, 365], var.log_days)
    error_message = "log_days is ${var.log_days}: use 1, 3, 7, 14, 30, 60, 90, 180 or 365."
  }
}

variable "platform_id" {
  description = "Instance ID of the platform host."
  type        = string
}
