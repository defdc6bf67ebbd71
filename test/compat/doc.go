// Package compat checks the working tree against every commit in releases.txt. It builds each
// release from git history, compares the interfaces of the two builds, and upgrades clusters that
// the release created. Run it with `make compat`; README.md describes the checks.
//
// It is a module of its own, so that its analysis libraries are not dependencies of the product.
package compat
