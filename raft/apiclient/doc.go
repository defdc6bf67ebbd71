// Package apiclient is what commands and daemons add to a client of the metadata API: connecting,
// retries, watches, paging, and the NBD addresses of an attachment.
package apiclient
