package app

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"unicode"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/security/credentials"
	"github.com/gabion-storage/gabion/raft/security/trust"
)

const (
	defaultPort   = "7400"
	defaultServer = "127.0.0.1:" + defaultPort

	maxServersFile = 64 << 10
)

// keepDefaultServer lists the daemons, and the demo, which has its own cluster. A daemon has no
// user, and the address of this machine's server would depend on which process starts first.
var keepDefaultServer = []string{"server", "csi", "attachd", "demo"}

// locateServer replaces the default --server with the addresses in the user's file, or else with
// that of this machine's server.
func (a *App) locateServer(cmd *cobra.Command) {
	named := cmd.Flags().Changed("server") || os.Getenv("GABION_SERVER") != ""
	if named || a.connected != nil {
		return
	}
	if slices.Contains(keepDefaultServer, cmd.Name()) {
		a.Guessed = netip.MustParseAddrPort(defaultServer)
		return
	}
	if a.serversFile = findServersFile(); a.serversFile == "" {
		a.Servers = trust.LocalAddress(defaultServer)
		a.Guessed = netip.MustParseAddrPort(a.Servers)
		return
	}
	var err error
	if a.Servers, err = readServers(a.serversFile); err != nil {
		a.serversErr = fmt.Errorf("%w: %s: %v: correct or remove the file, or name a server with --server", block.ErrInvalid, a.serversFile, err)
	}
}

// findServersFile returns "" if the user has no file of servers. A broken link or a closed
// directory counts as a file, because the default may be another cluster.
func findServersFile() string {
	dir, err := credentials.UserDir()
	if err != nil {
		return ""
	}
	if _, err := os.Lstat(dir); err != nil { // also another user's home, after su
		return ""
	}
	_, dirErr := os.Stat(dir)
	path := filepath.Join(dir, "servers")
	if _, err := os.Lstat(path); dirErr == nil && (errors.Is(err, os.ErrNotExist) || errors.Is(err, syscall.ENOTDIR)) {
		return ""
	}
	return path
}

func readServers(path string) (string, error) {
	content, err := text.ReadRegularFile(path, maxServersFile)
	if err != nil {
		return "", errors.Unwrap(err) // the caller names the file
	}
	return parseServers(content)
}

// parseServers reads addresses between commas or white space, and comments from # to the end of a
// line. Its errors quote nothing, since the file may be a misplaced key.
func parseServers(content string) (string, error) {
	if strings.ContainsRune(content, 0) {
		return "", errors.New("it is not text in UTF-8")
	}
	var all []string
	for i, line := range strings.Split(content, "\n") {
		line, _, _ = strings.Cut(line, "#")
		for _, word := range strings.FieldsFunc(line, func(r rune) bool { return r == ',' || unicode.IsSpace(r) }) {
			address := withDefaultPorts(word)
			if host, _, _ := net.SplitHostPort(address); !isHost(host) || process.CheckServers("", address) != nil {
				return "", fmt.Errorf("line %d must list servers as HOST or HOST:PORT, such as 10.0.0.1,10.0.0.2", i+1)
			}
			all = append(all, address)
		}
	}
	if len(all) == 0 {
		return "", errors.New("it lists no server")
	}
	return strings.Join(all, ","), nil
}

// withDefaultPorts completes each address of a comma-separated list that is only a host.
func withDefaultPorts(list string) string {
	addresses := strings.Split(list, ",")
	for i, address := range addresses {
		host := strings.TrimSpace(address)
		if strings.HasPrefix(host, "[") && strings.HasSuffix(host, "]") {
			host = host[1 : len(host)-1]
		}
		if isHost(host) {
			addresses[i] = net.JoinHostPort(host, defaultPort)
		}
	}
	return strings.Join(addresses, ",")
}

var hostName = regexp.MustCompile(`^\w([\w.-]*[\w.])?$`)

// isHost is false for a port alone, and for a mistyped IPv4 address.
func isHost(s string) bool {
	_, err := netip.ParseAddr(s)
	return err == nil || hostName.MatchString(s) && strings.Trim(s, "0123456789.") != ""
}
