// Package nodetest is an in-memory host for tests of the Node service. It simulates devices, the
// mount table and file systems as far as the service can observe them. Directories and files are
// real.
//
// A Host outlives the plugins that work on it. Each plugin sees it through a
// Plugin, which can be killed, or made to fail, at any of its steps.
package nodetest
