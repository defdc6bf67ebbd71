// Package delayenv lets bench/delay tell its command about the hosts and the delay between them.
package delayenv

import (
	"fmt"
	"net/netip"
	"os"
	"strconv"
	"strings"
)

const (
	// RoundTrip is the environment variable that holds the time added to every round trip.
	RoundTrip = "BENCH_DELAY"
	// Hosts is the environment variable that lists a process of each host, for nsenter.
	Hosts = "BENCH_HOSTS"
)

// Address returns the address of a host. The first has the index 0.
func Address(host int) netip.Addr { return netip.AddrFrom4([4]byte{10, 77, 6, byte(1 + host)}) }

// Processes returns the ids in Hosts. There are none outside bench/delay.
func Processes() (pids []int, err error) {
	for field := range strings.FieldsSeq(os.Getenv(Hosts)) {
		pid, err := strconv.Atoi(field)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", Hosts, err)
		}
		pids = append(pids, pid)
	}
	return pids, nil
}
