variable "name" {
  description = "Name of the load balancer, which also starts the names of its target groups."
  type        = string

  validation {
    condition     = can(regex("^[a-z]([a-z0-9-]{0,20}[a-z0-9])?$", var.name))
    error_message = "name is \"${var.name}\": use at most 22 lowercase letters, digits and inner hyphens, starting with a letter."
  }
}

variable "public" {
  description = "Whether the load balancer has public addresses. Its security group still decides who may connect."
  type        = bool
}

variable "vpc_id" {
  description = "VPC of the targets."
  type        = string
}

variable "subnet_ids" {
  description = "One subnet per zone."
  type        = list(string)
}

variable "security_group_id" {
  description = "Security group of the load balancer."
  type        = string
}

variable "origin" {
  description = "Name, hosted zone and ACM certificate of CloudFront's origin, and whether this is the first site. Default: no CDN."
  type        = object({ domain = string, zone_id = string, certificate_arn = string, primary = bool })
  default     = null

  validation {
    condition     = var.origin == null || var.public
    error_message = "CloudFront cannot reach an internal load balancer: set public, or remove cdn."
  }
}
