"""The entry points that the job scripts and manifests of releases up to 0.2.0 name. See diloco._launcher."""
