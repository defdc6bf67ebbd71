// Package manual tests the documentation against the product: the tour, the pages' examples,
// commands and flags, chart values, links, paths and quoted messages. test/README.md describes the
// conventions that the tests rely on.
package manual
