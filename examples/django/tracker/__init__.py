"""A multi-tenant task tracker."""
