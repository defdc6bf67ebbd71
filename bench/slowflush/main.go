// Command slowflush makes each fsync of some files take a given time while a command runs. A loop
// device on such a file is the disk of the harness's -flush-time. It needs root and FUSE. See
// bench/peers.md.
package main

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/bench/internal/procgroup"
	"github.com/gabion-storage/gabion/internal/testkit/slowdisk"
)

func main() {
	code, err := run(os.Args[1:])
	if err != nil {
		fmt.Fprintln(os.Stderr, "slowflush:", err)
		code = 1
	}
	os.Exit(code)
}

// run returns the command's exit code.
func run(args []string) (code int, err error) {
	dashes := slices.Index(args, "--")
	if dashes < 2 || dashes == len(args)-1 {
		return 0, errors.New("usage: slowflush TIME FILE... -- COMMAND [ARGUMENT...], such as: slowflush 4ms disk1 disk2 -- ./run.sh")
	}
	flushTime, err := time.ParseDuration(args[0])
	if err != nil || flushTime < 0 || flushTime > time.Second {
		return 0, fmt.Errorf("the time must be a duration of at most 1s, such as 4ms, not %q", args[0])
	}
	for _, path := range args[1:dashes] {
		file, coverErr := slowdisk.Cover(path, slowdisk.Flush{Time: flushTime})
		if coverErr != nil {
			return 0, coverErr
		}
		defer func() { err = errors.Join(err, file.Close()) }()
	}
	return procgroup.Run(args[dashes+1:], os.Environ())
}
