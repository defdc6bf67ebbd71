// Package demo is `gabion demo`. It starts three servers as child processes, kills them under
// load, and verifies the data.
package demo
