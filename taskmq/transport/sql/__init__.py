"""The SQL stores. They share one schema and one claim rule, and differ only in the SQL of frequent statements.

* ``transport``: runs each operation as one short transaction.
* ``operations``: the logic of each operation.
* ``engine`` and ``session``: the interfaces that each database implements.
* ``rows``: the records that pass between operations and engines.
* ``schema``: tables and migrations.
* ``statements``: SQL that the engines share.
* ``sqlite``, ``postgresql`` and ``mysql``: the engines.
* ``networked``: code shared by PostgreSQL and MySQL.
"""
