# Builds and installs libfdn. docs/reference/c-library.md describes its use.
cmake_minimum_required(VERSION 3.18)
project(fdn VERSION 0.7.0 DESCRIPTION "The C client of fdn clusters" LANGUAGES C)

include(CMakePackageConfigHelpers)
include(GNUInstallDirs)

if(NOT CMAKE_BUILD_TYPE AND CMAKE_SOURCE_DIR STREQUAL PROJECT_SOURCE_DIR)
    set(CMAKE_BUILD_TYPE RelWithDebInfo)
endif()

find_path(ZMQ_INCLUDE_DIR zmq.h)
find_library(ZMQ_LIBRARY zmq)
if(NOT ZMQ_INCLUDE_DIR OR NOT ZMQ_LIBRARY)
    message(FATAL_ERROR "libzmq or zmq.h is missing. Install it (Debian: libzmq3-dev), or set CMAKE_PREFIX_PATH.")
endif()

# Only a shared library can hide the internal names, such as `dial` and `release`.
file(GLOB sources CONFIGURE_DEPENDS src/*.c)
add_library(fdn SHARED ${sources})
add_library(fdn::fdn ALIAS fdn)
set_target_properties(fdn PROPERTIES
    C_STANDARD 11
    C_VISIBILITY_PRESET hidden
    INSTALL_RPATH_USE_LINK_PATH ON
    VERSION ${PROJECT_VERSION}
    SOVERSION ${PROJECT_VERSION_MAJOR})
target_compile_definitions(fdn PRIVATE _GNU_SOURCE)
target_include_directories(fdn
    PRIVATE include/fdn "${ZMQ_INCLUDE_DIR}"
    INTERFACE "$<BUILD_INTERFACE:${PROJECT_SOURCE_DIR}/include>" "$<INSTALL_INTERFACE:${CMAKE_INSTALL_INCLUDEDIR}>")
target_link_libraries(fdn PRIVATE "${ZMQ_LIBRARY}")

install(TARGETS fdn EXPORT fdn)
install(DIRECTORY include/ TYPE INCLUDE)

write_basic_package_version_file(fdnConfigVersion.cmake COMPATIBILITY SameMajorVersion)
# The interface of this library begins with 0.4, and later versions only add to it.
file(READ "${PROJECT_BINARY_DIR}/fdnConfigVersion.cmake" same_major_version)
file(WRITE "${PROJECT_BINARY_DIR}/fdnConfigVersion.cmake" "set(PACKAGE_VERSION ${PROJECT_VERSION})\n" [[
if(PACKAGE_FIND_VERSION_COUNT GREATER 1 AND PACKAGE_FIND_VERSION VERSION_LESS 0.4 AND NOT PACKAGE_FIND_VERSION_RANGE)
  return()
endif()
]] "${same_major_version}")
install(EXPORT fdn NAMESPACE fdn:: FILE fdnConfig.cmake DESTINATION "${CMAKE_INSTALL_LIBDIR}/cmake/fdn")
install(FILES "${PROJECT_BINARY_DIR}/fdnConfigVersion.cmake" DESTINATION "${CMAKE_INSTALL_LIBDIR}/cmake/fdn")

# Relative paths stay right under `cmake --install --prefix`.
file(RELATIVE_PATH PREFIX_FROM_PKGCONFIG "${CMAKE_INSTALL_FULL_LIBDIR}/pkgconfig" "${CMAKE_INSTALL_PREFIX}")
file(RELATIVE_PATH INCLUDE_FROM_PREFIX "${CMAKE_INSTALL_PREFIX}" "${CMAKE_INSTALL_FULL_INCLUDEDIR}")
configure_file(fdn.pc.in fdn.pc @ONLY)
install(FILES "${PROJECT_BINARY_DIR}/fdn.pc" DESTINATION "${CMAKE_INSTALL_LIBDIR}/pkgconfig")
