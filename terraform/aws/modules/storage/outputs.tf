output "key_arn" {
  description = "The site's KMS key."
  value       = aws_kms_key.this.arn
}

output "buckets" {
  description = "ARN, KMS key, name, AWS region and rxvision URL of each writable bucket."
  value = {
    for name in var.buckets : name => {
      arn     = aws_s3_bucket.this[name].arn
      key_arn = aws_kms_key.this.arn
      name    = aws_s3_bucket.this[name].bucket
      region  = data.aws_region.this.region
      url     = "s3://${aws_s3_bucket.this[name].bucket}?region=${data.aws_region.this.region}"
    }
  }

  # An object that is written earlier would have another key, or never be replicated.
  depends_on = [
    aws_s3_bucket_policy.this,
    aws_s3_bucket_replication_configuration.this,
    aws_s3_bucket_server_side_encryption_configuration.this,
    aws_s3_bucket_versioning.this,
  ]
}

output "replicas" {
  description = "ARN and KMS key of each replica, for the other site's replicate_to."
  value = {
    for name in var.replicas : name => {
      arn     = aws_s3_bucket.this["${name}-replica"].arn
      key_arn = aws_kms_key.this.arn
    }
  }

  depends_on = [aws_s3_bucket_versioning.this]
}

output "database" {
  description = "Address of the database and ARN of the secret with its password, or null."
  value = one([
    for db in aws_db_instance.this : { address = db.endpoint, secret_arn = one(db.master_user_secret[*].secret_arn) }
  ])
}

output "cache_url" {
  description = "Value for the gateways' setting cache, or null."
  value = one([
    for cache in aws_elasticache_replication_group.this : "rediss://${cache.primary_endpoint_address}:${cache.port}"
  ])
}
