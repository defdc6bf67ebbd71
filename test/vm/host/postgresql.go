package host

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/gabion-storage/gabion/test/vm/lab"
)

// postgresqlPackages are the server, its clients, and the libraries that they load and that the
// root image lacks. The server also depends on LLVM, but loads it only to compile queries.
var postgresqlPackages = []string{
	"postgresql-" + lab.PostgreSQLVersion, "postgresql-client-" + lab.PostgreSQLVersion, "libpq5", "libldap-2.5-0", "libsasl2-2",
}

// PreparePostgreSQL returns a file system image with Debian's PostgreSQL, built if the cache lacks
// it: see OpenCache. The packages are only unpacked, and the image is separate from the root image,
// so that runs without a database do not pay for it.
func PreparePostgreSQL(ctx context.Context, dir string, out io.Writer) (string, error) {
	name := filepath.Base(lab.PostgreSQLImage)
	built, err := buildFromPackages(ctx, dir, out, filepath.Join("postgresql", Release+"_"+digest(postgresqlPackages)), func(cache *Cache, tmp string) error {
		fmt.Fprintln(out, "vm: fetching PostgreSQL", lab.PostgreSQLVersion)
		return cache.writePostgreSQL(ctx, filepath.Join(tmp, name))
	})
	if err != nil {
		return "", fmt.Errorf("PostgreSQL image: %w", err)
	}
	return filepath.Join(built, name), nil
}

func (c *Cache) writePostgreSQL(ctx context.Context, image string) error {
	work := image + ".work"
	tree := filepath.Join(work, "tree")
	if err := c.Debian.Unpack(ctx, tree, postgresqlPackages...); err != nil {
		return err
	}
	if err := trim(tree); err != nil {
		return err
	}
	if err := os.RemoveAll(filepath.Join(tree, "usr/lib/postgresql", lab.PostgreSQLVersion, "lib/bitcode")); err != nil { // LLVM's
		return err
	}
	const size = "48M"
	if _, err := output(ctx, work, "mke2fs", "-q", "-t", "ext4", "-b", "4096", "-O", "^has_journal", "-d", tree, image, size); err != nil {
		return err
	}
	return os.RemoveAll(work)
}
