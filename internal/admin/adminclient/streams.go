package adminclient

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// backupIdleTimeout is how long a client waits for the next byte of a backup.
const backupIdleTimeout = time.Minute

// open sends a request and returns the response if its status is 200. The caller closes the response body.
func (c *Client) open(ctx context.Context, method, path string, data io.Reader, size int64) (*http.Response, error) {
	res, err := c.send(ctx, method, path, data, size)
	if err != nil {
		return nil, c.unreachable(err, 0)
	}

	if res.StatusCode != http.StatusOK {
		body, _ := io.ReadAll(io.LimitReader(res.Body, maxResponseBytes))
		_ = res.Body.Close()
		return nil, c.responseError(res.StatusCode, body)
	}
	return res, nil
}

// openArchive requests a tar file. The caller closes the response body.
func (c *Client) openArchive(ctx context.Context, path string, request any) (*http.Response, error) {
	// Sorting the digests of a backup directory would take longer than encoding them.
	body, err := jsonv2.Marshal(request, json.DefaultOptionsV1(), jsonv2.Deterministic(false))
	if err = errors.Join(err, c.RequireSocket()); err != nil {
		return nil, err
	}

	res, err := c.open(ctx, http.MethodPost, path, bytes.NewReader(body), int64(len(body)))
	if err != nil {
		return nil, cmp.Or(ctx.Err(), err)
	}
	return res, nil
}

// archiveError returns the error with which the node ended a tar file. The body must have been read to its end.
func archiveError(res *http.Response) error {
	result := res.Trailer.Get(adminapi.ResultTrailer)
	if result == adminapi.ExportComplete {
		return nil
	}
	reason, _ := strconv.Unquote(result)
	return fmt.Errorf("the archive is incomplete: %s", reason)
}

// BackUp requests a backup, and passes its tar file to read. It sets no timeout. After an error, the file may have been
// incomplete.
func (c *Client) BackUp(ctx context.Context, q imageapi.BackupRequest, read func(io.Reader) error) error {
	res, err := c.openArchive(ctx, "/v1/backup", q)
	if err != nil {
		return err
	}
	defer func() { _ = res.Body.Close() }()

	if err = read(res.Body); err == nil {
		_, err = io.Copy(io.Discard, res.Body)
	}
	hasTrailer := res.Trailer.Get(adminapi.ResultTrailer) != ""
	if err != nil && !hasTrailer {
		return err
	}
	return cmp.Or(archiveError(res), err) // the node's error explains why the file is truncated
}

// RecordBackup records in the catalog that a complete backup has just been stored.
func (c *Client) RecordBackup(ctx context.Context) error {
	_, err := post[adminapi.Document](ctx, c, "/v1/backup/record", nil, 0)
	return err
}

// Restore sends a tar file with a backup's catalog and blobs to the node. It sets no timeout.
func (c *Client) Restore(ctx context.Context, backup io.Reader) (adminapi.Recovery, error) {
	return post[adminapi.Recovery](ctx, c, "/v1/restore", backup, -1)
}

// ExportImages writes an archive of the images selected by q to w. It sets no timeout. After an error, w may contain a
// partial, invalid archive.
func (c *Client) ExportImages(
	ctx context.Context, q imageapi.Export, w io.Writer,
) (summary imageapi.Exported, err error) {
	res, err := c.openArchive(ctx, "/v1/images/export", q)
	if err != nil {
		return summary, err
	}
	defer func() { _ = res.Body.Close() }()

	summary.Images, _ = strconv.Atoi(res.Header.Get(adminapi.ImagesHeader))
	for _, quoted := range res.Header.Values(adminapi.WarningHeader) {
		warning, _ := strconv.Unquote(quoted)
		summary.Warnings = append(summary.Warnings, warning)
	}

	n, err := io.Copy(w, res.Body)
	if err != nil {
		return summary, fmt.Errorf("export interrupted after %d bytes: %w", n, err)
	}
	if err := archiveError(res); err != nil {
		return summary, err
	}

	if omitted, _ := strconv.Atoi(res.Trailer.Get(adminapi.OmittedTrailer)); omitted > 0 {
		summary.Warnings = append(summary.Warnings, fmt.Sprintf(
			"skipped %d of %d images, which were removed or blocked during the export", omitted, summary.Images))
		summary.Images -= omitted
	}
	return summary, nil
}

// ImportImages sends an archive to the node, and returns the imported images. It sets no timeout.
func (c *Client) ImportImages(
	ctx context.Context, options imageapi.Import, archive io.Reader,
) (adminapi.ImageResult, error) {
	query := url.Values{}
	if options.Name != "" {
		query.Set("name", options.Name)
	}
	setFlag(query, "partial", options.Partial)
	setFlag(query, "replace", options.Replace)
	setFlag(query, "repair", options.Repair)
	return post[adminapi.ImageResult](ctx, c, "/v1/images/import?"+query.Encode(), archive, -1)
}

// BackUpCatalog writes a backup of the catalog to w and returns the number of bytes written. After an error, w may hold
// a partial, invalid backup.
func (c *Client) BackUpCatalog(ctx context.Context, w io.Writer) (int64, error) {
	if err := c.RequireSocket(); err != nil {
		return 0, err
	}

	limited, cancel := context.WithCancel(ctx)
	defer cancel()
	stall := time.AfterFunc(backupIdleTimeout, cancel)
	defer stall.Stop()

	res, err := c.open(limited, http.MethodGet, "/v1/catalog/backup", nil, 0)
	if err != nil {
		return 0, cmp.Or(ctx.Err(), err)
	}
	defer func() { _ = res.Body.Close() }()

	sum := sha256.New()
	n, err := io.Copy(io.MultiWriter(w, sum), stallReader{res.Body, stall})
	switch {
	case ctx.Err() != nil:
		return n, ctx.Err()
	case limited.Err() != nil:
		return n, fmt.Errorf("the backup from %s stalled for %v after %d bytes had been received",
			c.address, backupIdleTimeout, n)
	case err != nil:
		return n, fmt.Errorf("the backup from %s was interrupted after %d bytes: %w", c.address, n, err)
	case res.Trailer.Get(adminapi.DigestTrailer) != adminapi.FormatDigest(sum):
		return n, fmt.Errorf("the backup from %s is damaged or incomplete: "+
			"the %d bytes received do not match the checksum",
			c.address, n)
	}
	return n, nil
}

// stallReader resets an idle timer after each read.
type stallReader struct {
	io.Reader
	timer *time.Timer
}

func (r stallReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	r.timer.Reset(backupIdleTimeout)
	return n, err
}

// OpenLayer requests a layer from the node and returns as soon as the response headers arrive. The caller must verify
// the content and close body.
func (c *Client) OpenLayer(
	ctx context.Context, q p2pengineapi.LayerQuery,
) (layer p2pengineapi.Layer, body io.ReadCloser, err error) {
	res, err := c.open(ctx, http.MethodGet, "/v1/engine/layer"+layerParams(q), nil, 0)
	if err != nil {
		return layer, nil, err
	}

	err = json.Unmarshal([]byte(res.Header.Get(adminapi.LayerHeader)), &layer)
	if err == nil && layer.Digest.IsZero() {
		err = fmt.Errorf("the node at %s sent a layer without a digest", c.address)
	}
	if err != nil {
		_ = res.Body.Close()
		return layer, nil, err
	}
	return layer, res.Body, nil
}
