// Command delay runs a command on the first of three hosts, which are network namespaces with a given
// round-trip time between them. It needs root, ip and /dev/net/tun, but not the kernel's netem. See bench/README.md.
package main

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/bench/internal/delayenv"
	"github.com/gabion-storage/gabion/bench/internal/procgroup"
)

func main() {
	code, err := run(os.Args[1:])
	if err != nil {
		fmt.Fprintln(os.Stderr, "delay:", err)
		code = 1
	}
	os.Exit(code)
}

// run returns the command's exit code.
func run(args []string) (code int, err error) {
	if len(args) < 2 {
		return 0, errors.New("usage: delay ROUND-TRIP COMMAND [ARGUMENT...], such as: delay 200us make bench")
	}
	roundTrip, err := time.ParseDuration(args[0])
	if err != nil || roundTrip < 0 || roundTrip > time.Second {
		return 0, fmt.Errorf("the round trip must be a duration of at most 1s, such as 200us, not %q", args[0])
	}
	err = onHosts(roundTrip, func(pids []int) (err error) {
		hosts := strings.Trim(fmt.Sprint(pids), "[]")
		code, err = procgroup.Run(args[1:], append(os.Environ(), delayenv.RoundTrip+"="+roundTrip.String(), delayenv.Hosts+"="+hosts))
		return err
	})
	return code, err
}
