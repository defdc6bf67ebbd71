// Package cli defines the commands, flags and output of gabion. It is the only package that uses
// cobra: the server, the plugin and the demo each receive a config struct.
package cli
