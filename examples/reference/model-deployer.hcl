# Deploys versions of the model, also from MLflow, and follows their rollouts. It lacks submit-job, which runs any code.
model "products" {
  capabilities = ["read", "push", "alias"]
}

namespace "vision" {
  capabilities = ["list-jobs", "read-job"]
}
