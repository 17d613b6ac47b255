//go:build cgo && unix

package photo

/*
#include <dlfcn.h>
#include <stdint.h>
#include <stdlib.h>

// The library is loaded at run time, so these declarations replace its headers.
// Source: the C API of libheif 1.
typedef struct { int code, subcode; const char *message; } heif_error;
static struct {
	heif_error (*init)(void *);
	int (*have_decoder_for_format)(int);
	void *(*context_alloc)(void);
	void (*context_free)(void *);
	heif_error (*context_read_from_memory_without_copy)(void *, const void *, size_t, const void *);
	heif_error (*context_get_primary_image_handle)(void *, void **);
	int (*image_handle_get_width)(void *);
	int (*image_handle_get_height)(void *);
	void (*image_handle_release)(void *);
	heif_error (*decode_image)(void *, void **, int, int, const void *);
	int (*image_get_width)(void *, int);
	int (*image_get_height)(void *, int);
	const uint8_t *(*image_get_plane_readonly)(void *, int, int *);
	void (*image_release)(void *);
} heif;

// Each of these functions returns NULL, or the reason for its failure.

static const char *load_heif(const char *path) {
	enum { hevc = 1 };
	void *library = dlopen(path, RTLD_NOW | RTLD_LOCAL);
	if (!library) return dlerror();
	#define FIND(name) if (!(heif.name = dlsym(library, "heif_" #name))) return dlerror();
	FIND(have_decoder_for_format) FIND(context_alloc) FIND(context_free) FIND(context_read_from_memory_without_copy)
	FIND(context_get_primary_image_handle) FIND(image_handle_get_width) FIND(image_handle_get_height)
	FIND(image_handle_release) FIND(decode_image) FIND(image_get_width) FIND(image_get_height)
	FIND(image_get_plane_readonly) FIND(image_release)
	if ((heif.init = dlsym(library, "heif_init"))) heif.init(NULL); // loads the plugins, since version 1.14
	return heif.have_decoder_for_format(hevc) ? NULL : "libheif has no decoder for HEVC";
}

typedef struct {
	void *context, *handle, *image;
	int width, height, stride;
	const uint8_t *pixels;
} heic;

static const char *open_heic(heic *h, const void *file, size_t size) {
	h->context = heif.context_alloc();
	heif_error e = heif.context_read_from_memory_without_copy(h->context, file, size, NULL);
	if (!e.code) e = heif.context_get_primary_image_handle(h->context, &h->handle);
	if (e.code) return e.message;
	h->width = heif.image_handle_get_width(h->handle);
	h->height = heif.image_handle_get_height(h->handle);
	return NULL;
}

// decode_heic applies the file's rotation, mirroring and crop.
static const char *decode_heic(heic *h) {
	enum { colorspace_rgb = 1, chroma_rgb = 10, channel_interleaved = 10 };
	heif_error e = heif.decode_image(h->handle, &h->image, colorspace_rgb, chroma_rgb, NULL);
	if (e.code) return e.message;
	h->width = heif.image_get_width(h->image, channel_interleaved);
	h->height = heif.image_get_height(h->image, channel_interleaved);
	h->pixels = heif.image_get_plane_readonly(h->image, channel_interleaved, &h->stride);
	return h->pixels ? NULL : "it has no pixels";
}

static void close_heic(heic *h) {
	if (h->image) heif.image_release(h->image);
	if (h->handle) heif.image_handle_release(h->handle);
	heif.context_free(h->context);
}
*/
import "C"

import (
	"errors"
	"image"
	"os"
	"path/filepath"
	"runtime"
	"unsafe"
)

// loadHEIC loads the libheif that lies beside libvips, or else the host's.
func loadHEIC(vipsLibrary string) error {
	path := "libheif.so.1"
	beside := filepath.Join(filepath.Dir(vipsLibrary), path)
	if _, err := os.Stat(beside); err == nil && filepath.IsAbs(beside) {
		path = beside
	}
	text := C.CString(path)
	defer C.free(unsafe.Pointer(text))
	return heifError(C.load_heif(text))
}

func heifError(message *C.char) error {
	if message == nil {
		return nil
	}
	return errors.New(C.GoString(message))
}

// readHEIC passes the upright RGB pixels of a file to visit. They are valid only during the call. check gets their size
// before they are decoded and again after, and may refuse it.
func readHEIC(
	file []byte, check func(size image.Point) error, visit func(size image.Point, stride int, pixels []byte),
) error {
	var pinner runtime.Pinner
	pinner.Pin(&file[0])
	defer pinner.Unpin()
	h := new(C.heic)
	defer C.close_heic(h)
	size := func() image.Point { return image.Pt(int(h.width), int(h.height)) }

	err := heifError(C.open_heic(h, unsafe.Pointer(&file[0]), C.size_t(len(file))))
	if err == nil {
		err = check(size())
	}
	if err == nil {
		err = heifError(C.decode_heic(h))
	}
	if err == nil {
		err = check(size())
	}
	if err == nil {
		visit(size(), int(h.stride), unsafe.Slice((*byte)(h.pixels), int(h.stride)*int(h.height)))
	}
	return err
}
