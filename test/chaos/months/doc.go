// Package months lives through months of a cluster's life in minutes, with every feature on and
// with nearly full disks. See "The months run" in test/README.md.
//
// One task draws from the table in operations_test.go, and owns the model: the content of each
// volume (model_test.go) and the space that it needs (census_test.go). While the task waits for a
// command or a request, it looks at the cluster and checks the rules (rules_test.go).
package months
